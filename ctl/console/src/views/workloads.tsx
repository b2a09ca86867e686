import { useState } from "preact/hooks";
import { type Api, pathOf, post, write } from "../api";
import { duration, percent, plain, plural, withoutDigest, words } from "../format";
import { useLoad, useObject, useWatch } from "../live";
import {
  Message,
  named,
  Ago,
  Badge,
  Empty,
  Facts,
  labels,
  Link,
  matchesSearch,
  NotFound,
  Page,
  Panel,
  Search,
  Show,
} from "../parts/basics";
import { Events, Tasks } from "../parts/details";
import { Action, Confirm } from "../parts/dialog";
import { Table } from "../parts/table";
import { href } from "../router";
import { mayOperate } from "../session";
import { condition, statusOf } from "../status";

type Workload = Api<"Workload">;

const typeOf = ({ spec }: Workload) => spec?.type ?? "service";
const imagesOf = ({ spec }: Workload) =>
  spec?.template?.containers.map(({ image }) => withoutDigest(image)).join(", ") ?? "";
const isJob = (workload: Workload) => ["job", "cron"].includes(typeOf(workload));
const tasksOf = ({ status }: Workload) => (status?.tasks ? `${status.tasks.ready} of ${status.tasks.all}` : "–");

export function Workloads() {
  const workloads = useWatch("workloads");
  const actions = (
    <>
      <Search label="Filter workloads" />
      {mayOperate("*") && (
        <a class="button primary" href={href("apply")}>
          Apply a manifest
        </a>
      )}
    </>
  );
  return (
    <Page title="Workloads" actions={actions}>
      <Panel flush>
        <Show of={workloads}>
          {(all) => (
            <Table
              label="Workloads"
              rows={all.filter((one) => matchesSearch(one.metadata.name, imagesOf(one)))}
              empty={
                all.length ? (
                  <Empty title="No workload matches the filter" />
                ) : (
                  <Empty title="No workloads yet">Apply a manifest to run one.</Empty>
                )
              }
              columns={{
                Name: (one) => <Link kind="workload" name={one.metadata.name} />,
                Status: (one) => <Badge status={statusOf(one.status?.summary)} />,
                ">Ready": tasksOf,
                "?Type": (one) => words(typeOf(one)),
                "?>Revision": (one) => one.status?.revision,
                "?Image": (one) => <code>{plain(imagesOf(one))}</code>,
                "?Created": (one) => <Ago at={one.metadata.createdAt} />,
              }}
            />
          )}
        </Show>
      </Panel>
    </Page>
  );
}

export function Workload({ name }: { name: string }) {
  const workload = useObject("workloads", name);
  return (
    <Show of={workload}>{(one) => (one ? <Details workload={one} /> : <NotFound kind="workload" name={name} />)}</Show>
  );
}

function Details({ workload }: { workload: Workload }) {
  const {
    metadata: { name },
    status,
  } = workload;
  const summary = statusOf(status?.summary);
  const ready = condition(status?.conditions, "Ready");
  const rolledBack = condition(status?.conditions, "RolledBack");
  // The panel of a rollout has the message of `Ready`.
  const problems = [!ready?.status && !status?.rollout && ready?.message, rolledBack?.status && rolledBack.message];
  return (
    <Page title={name} kind="workload" status={summary} actions={<Actions workload={workload} />}>
      {problems.map(
        (problem) =>
          problem && (
            <p key={problem} class={`notice ${summary[0]}`}>
              <Message text={problem} />
            </p>
          ),
      )}
      {status?.rollout && <Rollout name={name} status={status} />}
      <div class="columns">
        <Panel title="Details">
          <Facts
            facts={{
              Type: words(typeOf(workload)),
              [isJob(workload) ? "Succeeded" : "Ready"]: tasksOf(workload),
              Image: imagesOf(workload),
              "Service IP": status?.serviceIp,
              "Next run": status?.nextRunAt && new Date(status.nextRunAt).toLocaleString(),
              Created: <Ago at={workload.metadata.createdAt} />,
              Labels: labels(workload.metadata.labels),
            }}
          />
        </Panel>
        {status && (isJob(workload) ? <Runs runs={status.runs} /> : <History name={name} status={status} />)}
      </div>
      <Tasks of="workload" name={name} />
      <Events object={`workload/${name}`} />
    </Page>
  );
}

function Actions({ workload }: { workload: Workload }) {
  const { name } = workload.metadata;
  const restart = (
    <Confirm
      title={`Restart ${name}`}
      verb="Restart"
      command={["restart", ...named(name)]}
      run={() => write(pathOf("workloads", name, "restart"))}
    >
      <p>
        {isJob(workload)
          ? "The job runs again."
          : "A rolling update replaces all tasks. They lose their memory, and keep their volumes."}
      </p>
    </Confirm>
  );
  const remove = (
    <Confirm
      title={`Delete ${name}`}
      verb="Delete"
      danger
      command={["delete", "workload", ...named(name)]}
      run={() => write(pathOf("workloads", name), {}, { method: "DELETE" })}
    >
      <p>All its tasks are stopped. Its volumes are kept.</p>
    </Confirm>
  );
  return (
    <>
      <a class="button" href={href("workloads", name, "manifest")}>
        {mayOperate(name) ? "Edit" : "Manifest"}
      </a>
      {typeOf(workload) === "service" && (
        <Action on={name} opens={<Scale name={name} now={workload.status?.tasks?.all ?? 1} />}>
          Scale…
        </Action>
      )}
      <Action on={name} opens={restart}>
        Restart…
      </Action>
      <Action on={name} opens={remove}>
        Delete…
      </Action>
    </>
  );
}

function Scale({ name, now }: { name: string; now: number }) {
  const [replicas, setReplicas] = useState(String(now));
  const path = pathOf("workloads", name, "scale");
  const plan = useLoad(replicas, () => post<Api<"ScaleWorkloadResponse">>(path, { replicas, validateOnly: true }));
  const [run, more] = [() => write(path, { replicas }), Number(replicas) - now];
  return (
    <Confirm title={`Scale ${name}`} verb="Scale" command={["scale", ...named(name), "--replicas", replicas]} run={run}>
      <label>
        Replicas
        <input
          type="number"
          min={0}
          required
          value={replicas}
          onInput={(event) => setReplicas(event.currentTarget.value)}
        />
      </label>
      <p>
        {more < 0
          ? `This stops ${plural(-more, "task")}. Memory is lost, and volumes are kept.`
          : `This starts ${plural(more, "task")}.`}
      </p>
      {plan.data?.warnings.map((warning) => (
        <p class="notice warn">
          <Message text={warning} />
        </p>
      ))}
    </Confirm>
  );
}

function Rollout({ name, status }: { name: string; status: Api<"WorkloadStatus"> }) {
  const latest = status.revisions.at(-1);
  const verb = status.rollout?.paused ? "Resume" : "Pause";
  const run = () => write(pathOf("workloads", name, "pauseRollout"), { paused: verb === "Pause" });
  const confirm = (
    <Confirm
      title={`${verb} the update of ${name}`}
      verb={verb}
      command={["rollout", verb.toLowerCase(), ...named(name)]}
      run={run}
    />
  );
  return (
    <Panel
      title={
        latest?.origin === "rollback"
          ? `The release has failed. Rolling back to revision ${latest.copyOf}`
          : `Updating to revision ${status.revision}`
      }
      actions={
        <Action on={name} opens={confirm}>
          {verb}…
        </Action>
      }
    >
      <div class="bar">
        <div class="used busy" style={{ width: percent(Math.min(status.updated / (status.wanted || 1), 1)) }} />
      </div>
      <p class="dim">{plain(condition(status.conditions, "Ready")?.message ?? "")}</p>
    </Panel>
  );
}

const Failure = ({ failure }: { failure?: Api<"TaskFailure"> }) =>
  failure ? (
    <details>
      <summary>{plain(`${failure.task}: ${failure.reason}`)}</summary>
      <pre>{plain(failure.lastLogs)}</pre>
    </details>
  ) : null;

function History({ name, status }: { name: string; status: Api<"WorkloadStatus"> }) {
  const undo = ({ number, image, failure }: Api<"Revision">) => (
    <Confirm
      title={`Roll back ${name}`}
      verb="Roll back"
      command={["rollout", "undo", ...named(name), "--to", number]}
      run={() => write(pathOf("workloads", name, "undo"), { revision: number })}
    >
      <p>
        A rolling update replaces the tasks with those of revision {number}, which runs{" "}
        <code>{withoutDigest(image)}</code>.
      </p>
      {failure && <p class="notice warn">This revision has failed before: {plain(failure.reason)}</p>}
    </Confirm>
  );
  return (
    <Panel title="History" flush>
      <Table
        label="History"
        page="history"
        rows={status.revisions.toReversed()}
        empty={<Empty title={`Revision ${status.revision} is the only one`} />}
        columns={{
          Revision: (one) => one.number,
          Cause: (one) => (
            <>
              {words(one.origin)}
              {one.copyOf > 0 && ` to ${one.copyOf}`}
              <Failure failure={one.failure} />
            </>
          ),
          "?Image": (one) => <code>{plain(withoutDigest(one.image))}</code>,
          "?Created": (one) => <Ago at={one.createdAt} />,
          ">Action": (one) =>
            one.number === status.revision ? (
              <Badge status={[one.failure ? "bad" : "idle", "Current"]} />
            ) : (
              <Action on={name} opens={undo(one)}>
                Roll back…
              </Action>
            ),
        }}
      />
    </Panel>
  );
}

const Runs = ({ runs }: { runs: Api<"JobRun">[] }) => (
  <Panel title="Runs" flush>
    <Table
      label="Runs"
      page="runs"
      rows={runs.toReversed()}
      empty={<Empty title="No runs yet" />}
      columns={{
        Run: (run) => run.number,
        Result: (run) => (
          <>
            <Badge
              status={run.failure ? ["bad", "Failed"] : run.endedAt ? ["good", "Succeeded"] : ["busy", "Running"]}
            />
            <Failure failure={run.failure} />
          </>
        ),
        Started: (run) => <Ago at={run.startedAt} />,
        ">Took": (run) => (run.endedAt ? duration(Date.parse(run.endedAt) - Date.parse(run.startedAt)) : "–"),
      }}
    />
  </Panel>
);
