// The manifest editor. The cluster validates, and a diff is shown before anything is applied.
import { structuredPatch } from "diff";
import { useState } from "preact/hooks";
import { isMap, parseAllDocuments, Scalar, stringify } from "yaml";
import { type Api, type ApiError, asApiError, get, pathOf, postAll, write } from "../api";
import { plain } from "../format";
import { useLoad } from "../live";
import { Badge, Page, Panel, Problem, Show } from "../parts/basics";
import { Confirm, dialog, NEEDS_OPERATOR } from "../parts/dialog";
import { href, navigate } from "../router";
import { mayOperate } from "../session";

const EXAMPLE = `apiVersion: dray/v1
kind: Workload
metadata:
  name: hello
spec:
  replicas: 2
  template:
    containers:
      - image: busybox:1
        command: [sh, -c, "while date; do sleep 1; done"]
`;

/** Edited manifests, by workload. They outlive a view and a login, but may have secrets, and so stay in memory. */
const drafts = new Map<string, string>();
addEventListener("beforeunload", (event) => drafts.size > 0 && event.preventDefault());

/** Each workload's manifest when it was loaded into the editor. */
const originals = new Map<string, string>();

function manifestOf({ apiVersion, kind, metadata: { name, labels }, spec }: Api<"Workload">) {
  return stringify({ apiVersion, kind, metadata: { name, labels }, spec }, { version: "1.1", lineWidth: 0 });
}

/** Adds the etags of the reviewed versions, so that the cluster refuses the change if its diff is out of date. */
function withEtags(text: string, changes: Change[]) {
  // This schema keeps every scalar as it was written.
  const documents = parseAllDocuments(text, { schema: "failsafe" }).filter((document) => isMap(document.contents));
  documents.forEach((document, index) => {
    const etag = changes[index]?.etag;
    if (etag) document.setIn(["metadata", "etag"], Object.assign(new Scalar(etag), { type: Scalar.QUOTE_DOUBLE }));
  });
  return documents.map((document) => document.toString({ directives: true, lineWidth: 0 })).join("");
}

/** Edits a workload, or without a name any manifests. */
export default function Editor({ name = "" }: { name?: string }) {
  const [resets, setResets] = useState(0);
  const load = async () => {
    const text = name ? manifestOf(await get(pathOf("workloads", name))) : EXAMPLE;
    if (!drafts.has(name)) originals.set(name, text);
    return text;
  };
  const original = useLoad(`${name} ${resets}`, load);
  const discard = () => (drafts.delete(name), setResets(resets + 1));
  return (
    <Page title={name || "Apply a manifest"} kind={name && "manifest"}>
      <Show of={drafts.has(name) ? { data: drafts.get(name)! } : original}>
        {(text) => <Form name={name} text={text} onDiscard={discard} />}
      </Show>
    </Page>
  );
}

function Form(props: { name: string; text: string; onDiscard: () => void }) {
  const [{ name }, [text, setText]] = [props, useState(props.text)];
  const [[isBusy, error], setState] = useState<[boolean, ApiError?]>([false]);
  const mayEdit = mayOperate(name || "*");
  const syntax = parseAllDocuments(text).flatMap((document) => document.errors)[0];
  const badLine = syntax?.linePos?.[0].line ?? error?.line;
  const edit = (next: string) => (drafts.set(name, next), setText(next));
  const review = async () => {
    setState([true]);
    try {
      dialog.value = <Review name={name} text={text} changes={await preview(text, name)} />;
      setState([false]);
    } catch (failure) {
      setState([false, asApiError(failure)]);
    }
  };
  const actions = mayEdit ? (
    <>
      <button disabled={!drafts.has(name)} onClick={props.onDiscard}>
        Discard changes
      </button>
      <button class="primary" disabled={isBusy} onClick={review} title="Ctrl+Enter">
        Review…
      </button>
    </>
  ) : (
    <span class="dim">{NEEDS_OPERATOR}</span>
  );
  const lines = text.split("\n");
  return (
    <Panel title="Manifest" actions={actions}>
      {error && <Problem error={error} />}
      <div class="editor">
        <div class="gutter" aria-hidden="true">
          {lines.map((_, index) => (
            <div class={index + 1 === badLine ? "bad" : ""}>{index + 1}</div>
          ))}
        </div>
        <textarea
          aria-label="Manifest"
          value={text}
          rows={lines.length + 1}
          wrap="off"
          spellcheck={false}
          autocapitalize="off"
          readOnly={!mayEdit}
          onInput={(event) => edit(event.currentTarget.value)}
          onKeyDown={(event) => mayEdit && event.key === "Enter" && (event.ctrlKey || event.metaKey) && review()}
        />
      </div>
      <p class={syntax ? "notice warn" : "dim"} role="status">
        {syntax ? plain(syntax.message.split("\n")[0]!.replace(/:$/, "")) : "The YAML is well-formed."}
      </p>
    </Panel>
  );
}

type Change = { object: string; change: Api<"Change">; diff: string[]; warnings: string[]; etag?: string };

/** Applies manifests as a dry run. Only workloads get a diff: a secret's values aren't shown. */
async function preview(text: string, edited: string): Promise<Change[]> {
  const responses = await postAll<Api<"ApplyResponse">>("manifests:apply", { validateOnly: true }, { body: text });
  const results = responses.flatMap(({ result }) => result ?? []);
  return Promise.all(
    results.map(async ({ workload, secret, config, object }) => {
      if (!workload?.workload) {
        const name = object
          ? `${object.kind}/${object.name}`
          : secret
            ? `secret/${secret.secret?.metadata.name}`
            : `config/${config?.config?.metadata.name}`;
        return { object: name, change: (object ?? secret ?? config)!.change, diff: [], warnings: [] };
      }
      const [{ change, warnings }, { name }] = [workload, workload.workload.metadata];
      const current = change === "created" ? undefined : await get<Api<"Workload">>(pathOf("workloads", name));
      const before = current ? manifestOf(current) : "";
      if (name === edited && before !== originals.get(name))
        warnings.push("The workload has changed since you began to edit it. The diff undoes that.");
      const { hunks } = structuredPatch("", "", before, manifestOf(workload.workload));
      return {
        object: `workload/${name}`,
        change,
        warnings,
        etag: current?.metadata.etag,
        diff: hunks.flatMap(({ lines }, index) => (index ? [" …", ...lines] : lines)),
      };
    }),
  );
}

function Review({ name, text, changes }: { name: string; text: string; changes: Change[] }) {
  const run = async () => {
    await write("manifests:apply", {}, { body: withEtags(text, changes) });
    drafts.delete(name);
    const [, only] = (changes.length === 1 && changes[0]!.object.match(/^workload\/(.*)/)) || [];
    navigate(only ? href("workloads", only) : href("workloads"));
  };
  return (
    <Confirm
      title="Review the changes"
      verb="Apply"
      command={["apply", "-f", "FILE"]}
      run={run}
      disabled={changes.every(({ change }) => change === "unchanged")}
    >
      {changes.map(({ object, change, diff, warnings }) => (
        <>
          <p>
            <strong>{object}</strong>{" "}
            <Badge
              status={[
                change === "unchanged" ? "idle" : "busy",
                change === "unchanged" ? "Unchanged" : `Will be ${change}`,
              ]}
            />
          </p>
          {diff.length > 0 && (
            <pre class="diff">
              {diff.map((line) => (
                <div class={{ "+": "good", "-": "bad" }[line[0]!]}>{plain(line)}</div>
              ))}
            </pre>
          )}
          {warnings.map((warning) => (
            <p class="notice warn">{plain(warning)}</p>
          ))}
        </>
      ))}
    </Confirm>
  );
}
