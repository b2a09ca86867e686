import type { Api } from "../api";
import { withoutDigest } from "../format";
import { useObject, useWatch } from "../live";
import { Message, Ago, Choice, Facts, labels, Link, NotFound, Page, Panel, Show } from "../parts/basics";
import { Events, UsageCharts, Why } from "../parts/details";
import { Action } from "../parts/dialog";
import { lazy } from "../parts/lazy";
import { href, param } from "../router";
import { hasSucceeded, statusOf } from "../status";
import { Logs } from "./logs";
import { Migrate, Progress } from "./migrate";

const Terminal = lazy(() => import("./terminal"));
const TABS = { "": "Overview", logs: "Logs", terminal: "Terminal" };

export function Task({ name, tab = "" }: { name: string; tab?: string }) {
  const task = useObject("tasks", name);
  return (
    <Show of={task}>{(one) => (one ? <Details task={one} tab={tab} /> : <NotFound kind="task" name={name} />)}</Show>
  );
}

function Details({ task, tab }: { task: Api<"Task">; tab: string }) {
  const [{ name }, status] = [task.metadata, statusOf(task.summary)];
  const container = task.containers.find((one) => one.name === param("container"))?.name ?? "";
  const migrate = (
    <Action on={name} opens={<Migrate task={name} />} disabled={task.phase !== "running" || task.pinned} primary>
      Migrate…
    </Action>
  );
  const containers = Object.fromEntries([["", "Main"], ...task.containers.map((one) => [one.name, one.name])]);
  return (
    <Page title={name} kind="task" status={status} actions={migrate}>
      <nav class="tabs" aria-label="Task">
        {Object.entries(TABS).map(([path, text]) => (
          <a href={href("tasks", name, path)} aria-current={path === tab && "page"}>
            {text}
          </a>
        ))}
      </nav>
      {task.message && (
        <p class={`notice ${status[0]}`}>
          <Message text={task.message} />
        </p>
      )}
      {tab && task.containers.length > 0 && <Choice name="container" label="Container" options={containers} />}
      {tab === "logs" ? (
        <Logs task={name} container={container} />
      ) : tab === "terminal" ? (
        <Terminal key={container} task={name} container={container} />
      ) : (
        <Overview task={task} />
      )}
    </Page>
  );
}

function Overview({ task }: { task: Api<"Task"> }) {
  const [{ name }, exit] = [task.metadata, task.lastExit];
  const migrations = useWatch("migrations", `task=${name}`).data ?? [];
  const current = migrations.find((one) => one.metadata.name === task.migration);
  const markers = migrations
    .filter(hasSucceeded)
    .map((one) => ({ atMs: Date.parse(one.history.at(-1)!.at), text: `→ ${one.target}` }));
  return (
    <>
      {current && (
        <Panel title={`Migrating to ${current.target}`}>
          <Progress migration={current} />
        </Panel>
      )}
      {task.node && <UsageCharts kind="task" name={name} markers={markers} />}
      <div class="columns">
        <Panel title="Details">
          <Facts
            facts={{
              Workload: <Link kind="workload" name={task.workload} />,
              Revision: task.revision,
              Node: <Link kind="node" name={task.node} />,
              IP: task.ip,
              Image: withoutDigest(task.image),
              Since: <Ago at={task.since} />,
              Restarts: task.restarts,
              "Last exit": exit && (
                <>
                  code {exit.code}
                  {exit.oomKilled && ", out of memory"}, <Ago at={exit.at} />
                </>
              ),
              Labels: labels(task.metadata.labels),
            }}
          />
        </Panel>
        <Why key={task.node} kind="task" name={name} />
      </div>
      <Events object={`task/${name}`} />
    </>
  );
}
