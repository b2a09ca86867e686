// The manifest editor. The cluster validates, and a diff is shown before anything is applied.
import { structuredPatch } from "diff";
import { useState } from "preact/hooks";
import { parseAllDocuments, stringify } from "yaml";
import { type Api, type ApiError, asApiError, get, pathOf, post, write } from "../api";
import { plain, words } from "../format";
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

function manifestOf({ apiVersion, kind, metadata: { name, labels, etag }, spec }: Api<"Workload">, withEtag = false) {
  return stringify(
    { apiVersion, kind, metadata: { name, labels, etag: withEtag ? etag : undefined }, spec },
    { version: "1.1", lineWidth: 0 },
  );
}

/** Edits a workload, or without a name any manifests. */
export default function Editor({ name = "" }: { name?: string }) {
  const [resets, setResets] = useState(0);
  const load = async () => (name ? manifestOf(await get(pathOf("workloads", name)), true) : EXAMPLE);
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
  const badLine = syntax?.linePos?.[0].line ?? Number(error?.message.match(/line (\d+)/)?.[1]);
  const edit = (next: string) => (drafts.set(name, next), setText(next));
  const review = async () => {
    setState([true]);
    try {
      dialog.value = <Review name={name} text={text} changes={await preview(text)} />;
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

type Change = { object: string; change: Api<"Change">; diff: string[]; warnings: string[] };

/** Applies manifests as a dry run. Only workloads get a diff: a secret's values aren't shown. */
async function preview(text: string): Promise<Change[]> {
  const { results } = await post<Api<"ApplyResponse">>("manifests:apply", { validateOnly: true }, { body: text });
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
      const before = change === "created" ? "" : manifestOf(await get(pathOf("workloads", name)));
      const { hunks } = structuredPatch("", "", before, manifestOf(workload.workload));
      return {
        object: `workload/${name}`,
        change,
        warnings,
        diff: hunks.flatMap(({ lines }, index) => (index ? [" …", ...lines] : lines)),
      };
    }),
  );
}

function Review({ name, text, changes }: { name: string; text: string; changes: Change[] }) {
  const run = async () => {
    await write("manifests:apply", {}, { body: text });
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
            <strong>{object}</strong> <Badge status={[change === "unchanged" ? "idle" : "busy", words(change)]} />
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
