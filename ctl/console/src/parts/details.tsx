// The panels that the pages of tasks, nodes and workloads share.
import { type Api, pathOf } from "../api";
import { bytes, cores, count, plain, words } from "../format";
import { current, usePoll, useWatch } from "../live";
import { statusOf } from "../status";
import { named, Ago, Badge, Command, Empty, Facts, Link, Panel, Show } from "./basics";
import { Chart, type Marker } from "./chart";
import { Table } from "./table";

type Subject = { kind: "task" | "node"; name: string };

export const HISTORY_INTERVAL_MS = 5000;

export function UsageCharts({ kind, name, markers }: Subject & { markers?: Marker[] }) {
  const history = usePoll<Api<"GetUsageHistoryResponse">>(pathOf(`${kind}s`, name, "history"), {}, HISTORY_INTERVAL_MS);
  const chart = (label: string, field: "cpuMillis" | "workingSetBytes", format: (value: number) => string) => (
    <Panel title={label}>
      <Show of={history}>
        {({ items }) =>
          items.length < 2 ? (
            <Empty title="No measurements yet">Nodes measure every ten seconds.</Empty>
          ) : (
            <Chart
              label={label}
              series={[{ name: label, points: items.map((one) => [Date.parse(one.at), one[field]]) }]}
              format={format}
              markers={markers}
              isBinary={format === bytes}
            />
          )
        }
      </Show>
    </Panel>
  );
  const missing = history.data?.missingNodes ?? [];
  return (
    <>
      {missing.length > 0 && (
        <p class="notice warn" role="status">
          The charts are incomplete: no response from {missing.join(", ")}.
        </p>
      )}
      <div class="columns">
        {chart("CPU", "cpuMillis", cores)}
        {chart("Memory", "workingSetBytes", bytes)}
      </div>
    </>
  );
}

export function Why({ kind, name }: Subject) {
  const explained = usePoll<Api<"ExplainResponse">>(pathOf(`${kind}s`, name, "explain"), {}, 15_000);
  return (
    <Panel title="Why">
      <Show of={explained}>{({ items }) => items.map(({ topic, text }) => <Facts facts={{ [topic]: text }} />)}</Show>
      <Command words={["why", ...(kind === "task" ? named(name) : [`node/${name}`])]} />
    </Panel>
  );
}

export function ObjectLink({ object }: { object: string }) {
  const [, kind, name] = object.match(/^(task|node|workload|migration)\/(.+)/) ?? [];
  return kind && name ? (
    <span class="nowrap">
      <span class="dim">{kind}/</span>
      <Link kind={kind} name={name} />
    </span>
  ) : (
    <>{plain(object)}</>
  );
}

export const EventTable = ({ events, withObject }: { events: Api<"Event">[]; withObject?: boolean }) => (
  <Table
    label="Events"
    page="events"
    rows={events.toReversed()}
    empty={<Empty title="No events" />}
    columns={{
      When: (event) => <Ago at={event.at} />,
      ...(withObject && { Object: (event: Api<"Event">) => <ObjectLink object={event.object} /> }),
      Reason: (event) => <Badge status={[event.level === "warning" ? "warn" : "idle", words(event.reason)]} />,
      Message: (event) => (
        <span class="message">
          {plain(event.message)}
          <span class="dim">
            {event.by && ` · by ${event.by}`}
            {event.count > 1 && ` · ${count(event.count)} times`}
          </span>
        </span>
      ),
    }}
  />
);

export function Events({ object }: { object: string }) {
  const events = useWatch("events", `object=${object}`);
  return (
    <Panel title="Events" flush>
      <Show of={events}>{(all) => <EventTable events={all} />}</Show>
    </Panel>
  );
}

/** Lists the tasks of a workload or of a node. */
export function Tasks({ of, name }: { of: "workload" | "node"; name: string }) {
  const tasks = useWatch("tasks", `${of}=${name}`);
  const usage = usePoll<Api<"ListTaskUsageResponse">>("tasks:usage", { [of === "node" ? "nodes" : of]: name }, 10_000);
  const used = new Map(current(usage)?.items.map((one) => [one.task, one.usage]));
  const show = (task: Api<"Task">, format: (usage: Api<"TaskUsage">) => string) => {
    const own = used.get(task.metadata.name);
    return own ? format(own) : "–";
  };
  return (
    <Panel title="Tasks" flush>
      <Show of={tasks}>
        {(rows) => (
          <Table
            label="Tasks"
            rows={rows}
            empty={<Empty title="No tasks" />}
            columns={{
              Name: (task) => <Link kind="task" name={task.metadata.name} />,
              Status: (task) => (
                <>
                  <Badge status={statusOf(task.summary)} /> <span class="dim message">{plain(task.message)}</span>
                </>
              ),
              ...(of === "workload" && { Node: (task: Api<"Task">) => <Link kind="node" name={task.node} /> }),
              "?>Revision": (task) => task.revision,
              "?>CPU": (task) => show(task, (own) => cores(own.cpuMillis)),
              "?>Memory": (task) => show(task, (own) => bytes(own.workingSetBytes)),
              "?>Restarts": (task) => task.restarts,
              "?Since": (task) => <Ago at={task.since} />,
            }}
          />
        )}
      </Show>
    </Panel>
  );
}
