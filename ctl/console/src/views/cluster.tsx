// The first screen: the nodes with their tasks, and the migrations between them.
import { signal } from "@preact/signals";
import { useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import type { Api } from "../api";
import { bytes, cores, count, percent, plural } from "../format";
import { current, now, usePoll, useWatch } from "../live";
import {
  Message,
  Badge,
  Choice,
  Command,
  Empty,
  Link,
  matchesSearch,
  Meter,
  Outdated,
  Page,
  Panel,
  Problem,
  Search,
  Show,
} from "../parts/basics";
import { Action, dialog } from "../parts/dialog";
import { paged } from "../parts/table";
import { href, param } from "../router";
import { mayOperate } from "../session";
import { condition, hasSucceeded, isReady, isUnderWay, shares, statusOf, type Summary } from "../status";
import { Rebalance } from "./balancer";
import { Heatmap } from "./heatmap";
import { Migrate } from "./migrate";
import { MigrationTable } from "./migrations";
import { Drain, Uncordon } from "./node";

type Node = Api<"Node">;
type Task = Api<"Task">;
type Migration = Api<"Migration">;
type Measured = Api<"UsageSample"> & { contention?: Summary };
export type NodeUsage = Map<string | undefined, Measured>;

const NODES_PER_PAGE = 12;
const TILES_PER_NODE = 24;
/** How long a finished migration stays drawn. Most take less than a second. */
const AFTERGLOW_MS = 6000;
/** The pressure from which a task counts as waiting, as it does for the balancer. */
const WAITING_PERMILLE = 100;

const dragged = signal<Task | undefined>(undefined);

export function Cluster() {
  const [nodes, migrations] = [useWatch("nodes"), useWatch("migrations")];
  const isLarge = (nodes.data?.length ?? 0) > NODES_PER_PAGE;
  const measured = current(usePoll<Api<"ListNodeUsageResponse">>("nodes:usage", {}, isLarge ? 10_000 : 2000));
  const usage: NodeUsage = useMemo(
    () => new Map(measured?.items.map((one) => [one.node, { ...one, contention: measured.contention?.[one.node!] }])),
    [measured],
  );
  const actions = (
    <>
      {isLarge && <Search label="Filter nodes" />}
      <Choice name="size" label="Size tasks by" options={{ "": "CPU", memory: "Memory" }} />
      <Action opens={<Rebalance />}>Rebalance…</Action>
    </>
  );
  return (
    <Page title="Cluster" actions={actions}>
      <Show of={nodes}>
        {(all) =>
          all.length === 0 ? (
            <Panel>
              <Empty title="No nodes yet">
                <Command words={["node", "add", "root@HOST"]} />
              </Empty>
            </Panel>
          ) : (
            <>
              <Totals nodes={all} usage={usage} />
              {isLarge && <Heatmap nodes={all} usage={usage} />}
              <Nodes
                nodes={isLarge ? troubledFirst(all, usage) : all}
                usage={usage}
                migrations={migrations.data ?? []}
              />
            </>
          )
        }
      </Show>
      <Panel title="Latest migrations" actions={<a href={href("migrations")}>All migrations</a>} flush>
        <Show of={migrations}>
          {(all) => (
            <MigrationTable
              migrations={all.slice(-5)}
              empty={<Empty title="No migrations yet">Drag a task to another node, or focus it and press M.</Empty>}
            />
          )}
        </Show>
      </Panel>
    </Page>
  );
}

function troubledFirst(nodes: Node[], usage: NodeUsage): Node[] {
  const matching = nodes.filter((node) => matchesSearch(node.metadata.name));
  const tones = matching.map((node) => statusOf(node.summary, usage.get(node.metadata.name)?.contention)[0]);
  return ["bad", "warn", "busy", "good", "idle"].flatMap((tone) =>
    matching.filter((_, index) => tones[index] === tone),
  );
}

function Totals({ nodes, usage }: { nodes: Node[]; usage: NodeUsage }) {
  const ready = nodes.filter(isReady);
  const sum = (of: (node: Node, used?: Measured) => number | undefined) =>
    ready.reduce((total, node) => total + (of(node, usage.get(node.metadata.name)) ?? 0), 0);
  const contended = sum((_, used) => Number(!!used?.contention));
  return (
    <div class="summary">
      <div>
        <span class="label">Nodes ready</span>
        <strong class={ready.length < nodes.length ? "warn" : ""}>{count(ready.length)}</strong>{" "}
        {ready.length < nodes.length && <span class="dim">of {count(nodes.length)}</span>}
      </div>
      <div>
        <span class="label">Contended</span>
        <strong class={contended ? "warn" : ""}>{count(contended)}</strong>
      </div>
      <div>
        <span class="label">Tasks placed</span>
        <strong>{count(nodes.reduce((total, node) => total + node.tasks, 0))}</strong>
      </div>
      <Meter
        label="CPU"
        format={cores}
        used={usage.size ? sum((_, used) => used?.cpuMillis) : undefined}
        reserved={sum((node) => node.reserved?.cpuMillis)}
        capacity={sum((node) => node.capacity?.cpuMillis)}
      />
      <Meter
        label="Memory"
        format={bytes}
        used={usage.size ? sum((_, used) => used?.workingSetBytes) : undefined}
        reserved={sum((node) => node.reserved?.memoryBytes)}
        capacity={sum((node) => node.capacity?.memoryBytes)}
      />
    </div>
  );
}

/** Shows one page of nodes. Only their tasks are loaded, however large the cluster is. */
function Nodes({ nodes, usage, migrations }: { nodes: Node[]; usage: NodeUsage; migrations: Migration[] }) {
  const { shown, pager } = paged(nodes, NODES_PER_PAGE);
  const names = shown.map((node) => node.metadata.name).sort();
  if (names.length === 0)
    return (
      <Panel>
        <Empty title="No node matches the filter" />
      </Panel>
    );
  return (
    <>
      <Cards nodes={shown} names={names} usage={usage} migrations={migrations} />
      {pager}
    </>
  );
}

function Cards({
  nodes,
  names,
  usage,
  migrations,
}: {
  nodes: Node[];
  names: string[];
  usage: NodeUsage;
  migrations: Migration[];
}) {
  const [tasks, pending] = [
    useWatch("tasks", `node in (${names.join()})`),
    useWatch("tasks", "phase=pending").data ?? [],
  ];
  const measured = current(usePoll<Api<"ListTaskUsageResponse">>("tasks:usage", { nodes: names }, 2000));
  const used = new Map(measured?.items.map((one) => [one.task, one.usage]));
  const isFresh = (one: Migration) =>
    hasSucceeded(one) && now.value - Date.parse(one.history.at(-1)!.at) < AFTERGLOW_MS;
  const drawn = migrations.filter((one) => isUnderWay(one) || isFresh(one));
  return (
    <>
      {tasks.error && !tasks.data ? <Problem error={tasks.error} /> : <Outdated of={tasks} />}
      {pending.length > 0 && (
        <p class="notice warn">
          {plural(pending.length, "task")} without a node:{" "}
          {pending.slice(0, 8).map((task) => (
            <>
              <Link kind="task" name={task.metadata.name} />{" "}
            </>
          ))}
        </p>
      )}
      <div class="nodes">
        {nodes.map((node) => {
          const { name } = node.metadata;
          return (
            <Card
              key={name}
              node={node}
              own={usage.get(name)}
              tasks={tasks.data?.filter((task) => task.node === name)}
              used={used}
              migrations={drawn}
            />
          );
        })}
        <Arrows migrations={drawn} />
      </div>
    </>
  );
}

type CardProps = {
  node: Node;
  own?: Measured;
  tasks?: Task[];
  used: Map<string, Api<"TaskUsage"> | undefined>;
  migrations: Migration[];
};

function Card({ node, own, tasks, used, migrations }: CardProps) {
  const [isOver, setOver] = useState(false);
  const {
    metadata: { name },
    capacity,
    reserved,
  } = node;
  const [status, accepts] = [statusOf(node.summary, own?.contention), dragged.value && dragged.value.node !== name];
  const share = (task: string) =>
    shares(node, { ...own!, cpuMillis: 0, workingSetBytes: 0, ...used.get(task) })[param("size") ? "memory" : "cpu"];
  const isMoving = (task: Task) => migrations.some((one) => one.task === task.metadata.name);
  const weight = (task: Task) =>
    Number(isMoving(task)) + Number(statusOf(task.summary)[0] === "bad") + cells(share(task.metadata.name)) / 13;
  const largest = new Set(tasks?.toSorted((a, b) => weight(b) - weight(a)).slice(0, TILES_PER_NODE));
  const ghosts = new Set(migrations.filter((one) => [one.source, one.target].includes(name)).map((one) => one.task));
  largest.forEach((task) => ghosts.delete(task.metadata.name));
  const drop = () => {
    dialog.value = <Migrate task={dragged.value!.metadata.name} to={name} />;
    dragged.value = undefined;
  };
  return (
    <section
      class={`node ${status[0]} ${accepts ? (isOver ? "over" : "accepts") : ""}`}
      aria-label={name}
      data-node={name}
      onDragOver={(event) => accepts && (event.preventDefault(), setOver(true))}
      onDragLeave={() => setOver(false)}
      onDrop={(event) => (event.preventDefault(), setOver(false), drop())}
    >
      <header>
        <h2>
          <Link kind="node" name={name} />
        </h2>
        <Badge status={status} />
        {node.cordoned ? (
          <Action opens={<Uncordon name={name} />}>Uncordon…</Action>
        ) : (
          <Action opens={<Drain name={name} />}>Drain…</Action>
        )}
      </header>
      {node.draining && !condition(node.conditions, "Drained")?.status && (
        <p class="notice busy">
          <Message text={condition(node.conditions, "Drained")?.message} />
        </p>
      )}
      <Meter
        label="CPU"
        format={cores}
        used={own?.cpuMillis}
        reserved={reserved?.cpuMillis ?? 0}
        capacity={capacity?.cpuMillis ?? 0}
      />
      <Meter
        label="Memory"
        format={bytes}
        used={own?.workingSetBytes}
        reserved={reserved?.memoryBytes ?? 0}
        capacity={capacity?.memoryBytes ?? 0}
      />
      <div class="tiles">
        {tasks
          ?.filter((task) => largest.has(task))
          .sort((a, b) => cells(share(b.metadata.name)) - cells(share(a.metadata.name)))
          .map((task) => (
            <Tile
              key={task.metadata.name}
              task={task}
              used={used.get(task.metadata.name)}
              share={share(task.metadata.name)}
            />
          ))}
        {[...ghosts].map((task) => (
          <span key={`-${task}`} class="tile ghost" data-task={task} style={area(share(task))}>
            <span>{task}</span>
          </span>
        ))}
        {tasks && tasks.length > largest.size && (
          <a class="tile more" href={href("nodes", name)}>
            {count(tasks.length - largest.size)} more
          </a>
        )}
        {tasks?.length === 0 && ghosts.size === 0 && <span class="none">No tasks</span>}
      </div>
    </section>
  );
}

/** A node's capacity is four rows of three cells. A task gets at least one. */
const cells = (share: number) => Math.min(Math.max(Math.round(share * 12), 1), 12);

function area(share: number) {
  const rows = Math.ceil(cells(share) / 3);
  return { gridRow: `span ${rows}`, gridColumn: `span ${Math.round(cells(share) / rows)}` };
}

function Tile({ task, used, share }: { task: Task; used?: Api<"TaskUsage">; share: number }) {
  const { name } = task.metadata;
  const pressure = Math.max(used?.atLimit ? 0 : (used?.cpuPressurePermille ?? 0), used?.memoryPressurePermille ?? 0);
  const [tone, state] = statusOf(task.summary);
  const isWaiting = tone === "good" && pressure >= WAITING_PERMILLE;
  const amount = used && (param("size") ? bytes(used.workingSetBytes) : `${cores(used.cpuMillis)} CPU`);
  const detail =
    tone !== "good" || !amount ? state : isWaiting ? `${amount} · waits ${percent(pressure / 1000)}` : amount;
  const canMove = mayOperate(name) && task.phase === "running" && !task.pinned && !task.migration;
  return (
    <a
      class={`tile ${isWaiting ? "warn" : tone}`}
      style={area(share)}
      href={href("tasks", name)}
      title={`${name}: ${detail}`}
      data-task={name}
      draggable={canMove}
      aria-keyshortcuts={canMove ? "M" : undefined}
      onDragStart={() => (dragged.value = canMove ? task : undefined)}
      onDragEnd={() => (dragged.value = undefined)}
      onKeyDown={(event) =>
        canMove && event.key === "m" && (event.preventDefault(), (dialog.value = <Migrate task={name} />))
      }
    >
      <span>{name}</span>
      <small>{detail}</small>
    </a>
  );
}

/** Draws each migration from its tile on the source to its tile on the target. */
function Arrows({ migrations }: { migrations: Migration[] }) {
  const element = useRef<SVGSVGElement>(null);
  useLayoutEffect(() => {
    const [svg, origin] = [element.current!, element.current!.getBoundingClientRect()];
    const corner = (node: string, task: string) => {
      const box = svg
        .parentElement!.querySelector(`[data-node="${CSS.escape(node)}"] [data-task="${CSS.escape(task)}"]`)
        ?.getBoundingClientRect();
      return box && { x: box.right - 16 - origin.x, y: box.bottom - 10 - origin.y };
    };
    svg.querySelectorAll(":scope > path").forEach((path, index) => {
      const { source, target, task } = migrations[index]!;
      const [from, to] = [corner(source, task), corner(target, task)];
      path.setAttribute(
        "d",
        from && to ? `M${from.x} ${from.y}C${from.x} ${from.y + 90} ${to.x} ${to.y + 90} ${to.x} ${to.y}` : "",
      );
    });
  });
  return (
    <svg class="arrows" ref={element} aria-hidden="true">
      <marker id="head" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="5" markerHeight="5" orient="auto">
        <path d="M0 0L8 4L0 8z" />
      </marker>
      {migrations.map((one) => (
        <path key={one.metadata.name} class={isUnderWay(one) ? "moving" : "moved"} marker-end="url(#head)" />
      ))}
    </svg>
  );
}
