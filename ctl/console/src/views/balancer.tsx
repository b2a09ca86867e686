import { useState } from "preact/hooks";
import { type Api, get, pathOf, post, write } from "../api";
import { duration, percent, plain, toMs, words } from "../format";
import { now, useLoad, usePoll, useWatch } from "../live";
import { Ago, Empty, Link, Page, Panel, Show } from "../parts/basics";
import { Chart } from "../parts/chart";
import { HISTORY_INTERVAL_MS, ObjectLink } from "../parts/details";
import { Action, Confirm } from "../parts/dialog";
import { Table } from "../parts/table";
import { CONTENDED, shares } from "../status";
import { Migrate } from "./migrate";
import { MigrationTable } from "./migrations";
import { Blocked } from "./node";

const NODES_CHARTED = 6;
/** The balancer repeats a suggestion that still holds within this time. */
const SUGGESTION_LIFETIME_MS = 15 * 60_000;
const MODES: Record<Api<"BalancerMode">, string> = {
  auto: "The balancer migrates tasks away from contention.",
  suggest: "The balancer only suggests migrations.",
  consolidate: "The balancer migrates tasks away from contention, and packs them onto few nodes.",
  off: "The balancer does nothing.",
};

export function Balancer() {
  const settings = usePoll<Api<"BalancerSettings">>("balancer", {}, 2000).data;
  const [nodes, migrations] = [useWatch("nodes"), useWatch("migrations")];
  const decisions = migrations.data?.filter((one) => one.trigger === "balancer") ?? [];
  const actions = (
    <>
      <Action opens={settings && <Configure settings={settings} />} disabled={!settings}>
        Change mode…
      </Action>
      <Action opens={<Rebalance />} primary>
        Rebalance…
      </Action>
    </>
  );
  return (
    <Page
      title="Balancer"
      status={settings && [settings.mode === "off" ? "idle" : "good", words(settings.mode)]}
      actions={actions}
    >
      <Suggestions migrations={migrations.data ?? []} isExpected={settings?.mode === "suggest"} />
      <Panel
        title="CPU load and decisions"
        actions={<span class="dim">Contention starts at {percent(CONTENDED)}</span>}
      >
        <Show of={nodes}>{(all) => <Timeline nodes={all} decisions={decisions} />}</Show>
      </Panel>
      <Panel title="Decisions" flush>
        <Show of={migrations}>
          {() => (
            <MigrationTable
              migrations={decisions}
              empty={<Empty title="No decisions yet">{settings && MODES[settings.mode]}</Empty>}
            />
          )}
        </Show>
      </Panel>
    </Page>
  );
}

/** Charts the nodes of the latest decisions, and as many others as fit. */
function Timeline({ nodes, decisions }: { nodes: Api<"Node">[]; decisions: Api<"Migration">[] }) {
  const recent = decisions.toReversed().flatMap((one) => [one.source, one.target]);
  const names = [...new Set([...recent, ...nodes.slice(0, NODES_CHARTED).map((node) => node.metadata.name)])].slice(
    0,
    NODES_CHARTED,
  );
  const charted = nodes.filter((node) => names.includes(node.metadata.name));
  const load = (node: Api<"Node">) =>
    get<Api<"GetUsageHistoryResponse">>(pathOf("nodes", node.metadata.name, "history")).then(
      ({ items }) => ({
        name: node.metadata.name,
        points: items.map((one): [number, number] => [Date.parse(one.at), shares(node, one).cpu]),
      }),
      () => ({ name: node.metadata.name, points: [] }),
    );
  const history = useLoad(names.toSorted().join(), () => Promise.all(charted.map(load)), HISTORY_INTERVAL_MS);
  const markers = decisions
    .filter((one) => names.includes(one.source))
    .map((one) => ({ atMs: Date.parse(one.metadata.createdAt), text: `${one.task} → ${one.target}` }));
  return (
    <Show of={history}>
      {(series) =>
        series.some(({ points }) => points.length > 1) ? (
          <Chart
            label="CPU load of the nodes"
            series={series}
            format={percent}
            markers={markers}
            limit={CONTENDED}
            height={260}
          />
        ) : (
          <Empty title="No measurements yet">Nodes measure every ten seconds.</Empty>
        )
      }
    </Show>
  );
}

/** Offers the target of the balancer's current plan, or the best node if the plan no longer migrates the task. */
function MigrateAsPlanned({ task }: { task: string }) {
  const explained = useLoad(task, () => get<Api<"ExplainResponse">>(pathOf("tasks", task, "explain")));
  if (!explained.data && !explained.error) return null;
  return <Migrate task={task} to={explained.data?.tasks[0]?.target} />;
}

function Suggestions({ migrations, isExpected }: { migrations: Api<"Migration">[]; isExpected: boolean }) {
  const events = useWatch("events", "reason=MigrationSuggested").data ?? [];
  const recent = [...new Map(events.map((event) => [event.object, event])).values()].filter(
    ({ at }) => now.value - Date.parse(at) < SUGGESTION_LIFETIME_MS,
  );
  const names = recent.map(({ object }) => object.replace("task/", "")).sort();
  const tasks = useWatch("tasks", `name in (${names.join() || "none"})`).data ?? [];
  // A suggestion is about the task as it ran then.
  const open = recent.filter(({ object, at }) => {
    const task = tasks.find((one) => `task/${one.metadata.name}` === object);
    const isFollowed = migrations.some(
      (one) => `task/${one.task}` === object && Date.parse(one.metadata.createdAt) >= Date.parse(at),
    );
    return !isFollowed && task?.phase === "running" && Date.parse(task.metadata.createdAt) <= Date.parse(at);
  });
  if (open.length === 0 && !isExpected) return null;
  const apply = ({ object }: Api<"Event">) => {
    const task = object.replace("task/", "");
    return (
      <Action on={task} opens={<MigrateAsPlanned task={task} />}>
        Apply…
      </Action>
    );
  };
  return (
    <Panel title="Suggestions" flush>
      <Table
        label="Suggestions"
        rows={open}
        empty={<Empty title="No suggestions">The balancer has suggested no migration lately.</Empty>}
        columns={{
          Task: (event) => <ObjectLink object={event.object} />,
          Suggestion: (event) => <span class="message">{plain(event.message)}</span>,
          "?When": (event) => <Ago at={event.at} />,
          ">Action": apply,
        }}
      />
    </Panel>
  );
}

export function Rebalance() {
  const plan = useLoad("rebalance", () => post<Api<"RebalanceResponse">>("balancer:rebalance", { validateOnly: true }));
  const planned =
    plan.data?.migrations.flatMap(({ migration, ...rest }) => (migration ? { ...rest, ...migration } : [])) ?? [];
  const load = ({ cpuPermille = 0, memoryPermille = 0 } = {}) =>
    `CPU ${percent(cpuPermille / 1000)}, memory ${percent(memoryPermille / 1000)}`;
  const isInvolved = ({ name }: Api<"NodeLoad">) => planned.some((one) => [one.source, one.target].includes(name));
  const run = () => write("balancer:rebalance", { maxMigrations: planned.length });
  return (
    <Confirm title="Rebalance" verb="Rebalance" command={["rebalance"]} run={run} disabled={planned.length === 0}>
      <Show of={plan}>
        {({ nodes, blocked }) => (
          <>
            {planned.length === 0 && <p class="notice good">No migration would pay off now.</p>}
            {planned.map((one) => (
              <p class="message">
                <strong>{one.task}</strong> from {one.source} to {one.target}, frozen for about{" "}
                {duration(toMs(one.expectedFreeze))}
                <br />
                <span class="dim">{plain(one.reason)}</span>
              </p>
            ))}
            <Table
              label="Load"
              page="load"
              rows={nodes.filter(isInvolved)}
              empty={null}
              columns={{
                Node: (node) => <Link kind="node" name={node.name} />,
                Now: (node) => load(node.before),
                Afterwards: (node) => load(node.after),
              }}
            />
            <Blocked tasks={blocked} />
            {planned.length > 0 && (
              <p class="dim">The plan is made again when you confirm, from the load at that time.</p>
            )}
          </>
        )}
      </Show>
    </Confirm>
  );
}

function Configure({ settings }: { settings: Api<"BalancerSettings"> }) {
  const [mode, setMode] = useState(settings.mode);
  return (
    <Confirm
      title="Change the balancer's mode"
      verb="Change"
      command={["rebalance", "settings", "--mode", mode]}
      run={() => write("balancer:configure", { mode })}
    >
      <label>
        Mode
        <select value={mode} onChange={(event) => setMode(event.currentTarget.value as typeof mode)}>
          {Object.keys(MODES).map((one) => (
            <option value={one}>{words(one)}</option>
          ))}
        </select>
      </label>
      <p>{MODES[mode]}</p>
    </Confirm>
  );
}
