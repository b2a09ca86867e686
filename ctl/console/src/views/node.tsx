import { type Api, pathOf, post, write } from "../api";
import { bytes, cores, plain, plural } from "../format";
import { current, useLoad, useObject, usePoll } from "../live";
import { Message, Ago, Badge, Facts, labels, NotFound, Page, Panel, Show } from "../parts/basics";
import { Events, Tasks, UsageCharts, Why } from "../parts/details";
import { Action, Confirm } from "../parts/dialog";
import { condition, statusOf } from "../status";
import { ENDS_SHELLS } from "./migrate";

export function Node({ name }: { name: string }) {
  const node = useObject("nodes", name);
  return <Show of={node}>{(one) => (one ? <Details node={one} /> : <NotFound kind="node" name={name} />)}</Show>;
}

function Details({ node }: { node: Api<"Node"> }) {
  const {
    metadata: { name },
    capacity,
    reserved,
    capabilities,
  } = node;
  const drained = condition(node.conditions, "Drained");
  const ready = condition(node.conditions, "Ready");
  // A watch has no measurements.
  const contention = current(usePoll<Api<"Node">>(pathOf("nodes", name), {}, 2000))?.contention;
  const status = statusOf(node.summary, contention);
  const problem = ready?.status ? contention?.message : ready?.message;
  const cordon = (
    <Confirm
      title={`Cordon ${name}`}
      verb="Cordon"
      command={["cordon", name]}
      run={() => write(pathOf("nodes", name, "cordon"))}
    >
      <p>The node gets no new tasks. Its tasks keep running.</p>
    </Confirm>
  );
  const actions = (
    <>
      {node.cordoned ? (
        <Action opens={<Uncordon name={name} />}>Uncordon…</Action>
      ) : (
        <Action opens={cordon}>Cordon…</Action>
      )}
      <Action opens={<Drain name={name} />} disabled={node.draining}>
        Drain…
      </Action>
    </>
  );
  return (
    <Page title={name} kind="node" status={status} actions={actions}>
      {problem && (
        <p class={`notice ${status[0]}`}>
          <Message text={problem} />
        </p>
      )}
      {node.draining && !drained?.status && (
        <p class="notice busy">
          <Message text={drained?.message} />
        </p>
      )}
      <UsageCharts kind="node" name={name} />
      <div class="columns">
        <Panel title="Details">
          <Facts
            facts={{
              Address: node.underlayIp,
              CPU: `${cores(reserved?.cpuMillis ?? 0)} of ${cores(capacity?.cpuMillis ?? 0)} reserved`,
              Memory: `${bytes(reserved?.memoryBytes ?? 0)} of ${bytes(capacity?.memoryBytes ?? 0)} reserved`,
              Disk: `${bytes(reserved?.diskBytes ?? 0)} of ${bytes(capacity?.diskBytes ?? 0)} reserved`,
              [node.liveness === "lost" ? "Lost" : "Connected"]: <Ago at={node.since} />,
              Software: `Dray ${capabilities?.agentVersion}, Linux ${capabilities?.kernel}, ${capabilities?.criu ? `CRIU ${capabilities.criu}` : "no CRIU"}`,
              Labels: labels(node.metadata.labels),
              Taints: node.taints.join(", "),
            }}
          />
        </Panel>
        <Why kind="node" name={name} />
      </div>
      <Tasks of="node" name={name} />
      <Events object={`node/${name}`} />
    </Page>
  );
}

export function Drain({ name }: { name: string }) {
  const path = pathOf("nodes", name, "drain");
  const plan = useLoad(path, () => post<Api<"DrainNodeResponse">>(path, { validateOnly: true }));
  return (
    <Confirm
      title={`Drain ${name}`}
      verb="Drain"
      command={["drain", name]}
      run={() => write(path)}
      disabled={!plan.data}
    >
      <Show of={plan}>
        {({ migrating, blocked }) => (
          <>
            <p>
              The node will be cordoned, and {plural(migrating.length, "task")} will leave it. Running tasks migrate.
            </p>
            {migrating.length > 0 && (
              <p>
                {migrating.map((task) => (
                  <span class="tag">{task}</span>
                ))}
              </p>
            )}
            {migrating.length > 0 && (
              <p class="dim">
                <Message text={ENDS_SHELLS} />
              </p>
            )}
            <Blocked tasks={blocked} />
          </>
        )}
      </Show>
    </Confirm>
  );
}

export const Blocked = ({ tasks }: { tasks: Api<"BlockedTask">[] }) => (
  <>
    {tasks.map(({ task, reason }) => (
      <p class="message">
        <Badge status={["warn", "Blocked"]} /> <strong>{task}</strong>: {plain(reason)}
      </p>
    ))}
  </>
);

export const Uncordon = ({ name }: { name: string }) => (
  <Confirm
    title={`Uncordon ${name}`}
    verb="Uncordon"
    command={["uncordon", name]}
    run={() => write(pathOf("nodes", name, "uncordon"))}
  >
    <p>The node gets new tasks again. A drain ends.</p>
  </Confirm>
);
