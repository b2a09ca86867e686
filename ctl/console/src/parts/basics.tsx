import { signal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import type { ApiError } from "../api";
import { age, percent, plain, quoted } from "../format";
import { type Loaded, now, outdatedSinceMs } from "../live";
import { href, param, setParams } from "../router";
import { CONTENDED, type Status } from "../status";

export type Parent = { children?: ComponentChildren };

export function Page(props: Parent & { title: string; kind?: string; status?: Status; actions?: ComponentChildren }) {
  useEffect(() => void (document.title = `${props.title} · Dray`), [props.title]);
  return (
    <>
      <header class="page-head">
        <div class="page-title">
          {props.kind && <span class="kind">{props.kind}</span>}
          <h1>{plain(props.title)}</h1>
          {props.status && <Badge status={props.status} />}
        </div>
        <div class="actions">{props.actions}</div>
      </header>
      {props.children}
    </>
  );
}

export const Panel = (props: Parent & { title?: string; actions?: ComponentChildren; flush?: boolean }) => (
  <section class={`panel ${props.flush ? "flush" : ""}`}>
    {props.title && (
      <header>
        <h2>{props.title}</h2>
        <div class="actions">{props.actions}</div>
      </header>
    )}
    <div class="body">{props.children}</div>
  </section>
);

export const Badge = ({ status: [tone, text] }: { status: Status }) => <span class={`badge ${tone}`}>{text}</span>;

export const Empty = ({ title, children }: Parent & { title: string }) => (
  <div class="empty">
    <strong>{title}</strong>
    {children && <div>{children}</div>}
  </div>
);

/** Shows a message of the cluster. Its commands are in backticks, and its further lines are from a log. */
export function Message({ text = "" }: { text?: string }) {
  const [first = "", ...log] = plain(text).split("\n");
  return (
    <>
      {first.split("`").map((part, index) => (index % 2 ? <code>{part}</code> : part))}
      {log.length > 0 && <code class="lines">{log.join("\n")}</code>}
    </>
  );
}

export const Problem = ({ error }: { error: ApiError }) => (
  <p class={`notice ${error.code === 403 ? "idle" : "bad"}`} role="alert">
    <Message text={error.message} />
  </p>
);

/** Says how old data is that can't be updated. */
export const oldAge = (sinceMs?: number) =>
  sinceMs ? `What you see is at least ${age(now.value - sinceMs)} old.` : "What you see may be out of date.";

/** Greys out what follows it while data can't be updated. The banner does that for the whole page. */
export const Outdated = ({ of: { error, atMs } }: { of: Loaded<unknown> }) =>
  error && outdatedSinceMs.value === undefined ? (
    <p class="notice warn outdated" role="status">
      {oldAge(atMs)} <Message text={error.message} />
    </p>
  ) : null;

/** Shows data once it is there, and until then why it isn't. */
export function Show<T>({ of, children }: { of: Loaded<T>; children: (data: T) => ComponentChildren }) {
  if (of.data === undefined)
    return of.error ? <Problem error={of.error} /> : <div class="skeleton" role="status" aria-label="Loading" />;
  return (
    <>
      <Outdated of={of} />
      {children(of.data)}
    </>
  );
}

export const NotFound = ({ kind, name }: { kind: string; name: string }) => (
  <Page title={name} kind={kind}>
    <Panel>
      <Empty title={`This ${kind} doesn't exist`}>It may have been deleted. This page updates if it appears.</Empty>
    </Panel>
  </Page>
);

export const Link = ({ kind, name }: { kind: string; name?: string }) =>
  name ? <a href={href(`${kind}s`, name)}>{plain(name)}</a> : <span class="dim">–</span>;

export const Ago = ({ at }: { at?: string }) =>
  at ? (
    <time dateTime={at} title={new Date(at).toLocaleString()}>
      {age(now.value - Date.parse(at))} ago
    </time>
  ) : (
    <span class="dim">–</span>
  );

export const Facts = ({ facts }: { facts: Record<string, ComponentChildren> }) => (
  <dl class="facts">
    {Object.entries(facts)
      .filter(([, value]) => value || value === 0)
      .map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{typeof value === "string" ? <Message text={value} /> : value}</dd>
        </div>
      ))}
  </dl>
);

export const labels = (all: object = {}) =>
  Object.entries(all).length > 0 &&
  Object.entries(all).map(([key, value]) => <span class="tag">{plain(`${key}=${value}`)}</span>);

/** A bar for what is used, above a thin one for what is reserved. */
export function Meter(props: {
  label: string;
  used?: number;
  reserved: number;
  capacity: number;
  format: (n: number) => string;
}) {
  const { label, used, reserved, capacity, format } = props;
  const share = (amount = 0) => Math.min(amount / (capacity || 1), 1);
  return (
    <div class="meter">
      <span class="label">{label}</span>
      <span>
        {used === undefined ? "–" : format(used)}{" "}
        <span class="dim">
          of {format(capacity)} · {percent(share(reserved))} reserved
        </span>
      </span>
      <div class="bar" aria-hidden="true">
        <div class={`used ${share(used) < CONTENDED ? "good" : "warn"}`} style={{ width: percent(share(used)) }} />
        <div class="reserved" style={{ width: percent(share(reserved)) }} />
      </div>
    </div>
  );
}

/** Whether there is a namespace besides `default`, which a user's context might then select. */
export const hasNamespaces = signal(false);

/** Returns the arguments that name an object in any context. */
export const named = (name: string) => (hasNamespaces.value && !name.includes(".") ? [name, "-n", "default"] : [name]);

/** The `clusterctl` command that does the same as the console. */
export function Command({ words }: { words: (string | number)[] }) {
  const [copied, setCopied] = useState("");
  const line = plain(["clusterctl", ...words.map(String)].map(quoted).join(" ")).replace(/\s/g, " ");
  return (
    <div class="command">
      <code>{line}</code>
      <button
        type="button"
        class="quiet"
        onClick={() => navigator.clipboard.writeText(line).then(() => setCopied(line))}
      >
        {copied === line ? "Copied" : "Copy"}
      </button>
    </div>
  );
}

export const Search = ({ label }: { label: string }) => (
  <input
    type="search"
    aria-label={label}
    aria-keyshortcuts="/"
    placeholder={label}
    value={param("q")}
    onInput={(event) => setParams({ q: event.currentTarget.value, page: "" })}
  />
);

export const matchesSearch = (...texts: (string | undefined)[]) =>
  texts.some((text) => (text ?? "").toLowerCase().includes(param("q").toLowerCase()));

/** Buttons that set a parameter of the URL. The first is the default. */
export const Choice = ({ name, label, options }: { name: string; label: string; options: Record<string, string> }) => (
  <div class="choice" role="group" aria-label={label}>
    {Object.entries(options).map(([value, text]) => (
      <button aria-pressed={param(name) === value} onClick={() => setParams({ [name]: value, page: "" })}>
        {text}
      </button>
    ))}
  </div>
);
