import type { Api } from "../api";
import { age, bytes, percent, plain } from "../format";
import { current, now, usePoll, useWatch } from "../live";
import { Badge, Empty, Link, matchesSearch, Page, Panel, Search, Show } from "../parts/basics";
import { Table } from "../parts/table";
import { statusOf } from "../status";

function Replication({ volume: { replication, replica, retiredReplica } }: { volume: Api<"Volume"> }) {
  if (!replication) return <Badge status={["idle", "Not replicated"]} />;
  const at = replica?.inSync ? undefined : (replica?.at ?? retiredReplica?.at);
  const details = [replication.message, at && `the last snapshot is ${age(now.value - Date.parse(at))} old`];
  return (
    <>
      <Badge status={statusOf(replication)} />{" "}
      <span class="dim message">{plain(details.filter(Boolean).join("; "))}</span>
    </>
  );
}

export function Volumes() {
  const volumes = useWatch("volumes");
  // Only a list says how full a volume is.
  const measured = current(usePoll<Api<"ListVolumesResponse">>("volumes", {}, 30_000));
  const usage = new Map(measured?.items.map((one) => [one.metadata.name, one.usage]));
  const used = ({ metadata }: Api<"Volume">) => {
    const own = usage.get(metadata.name);
    return own ? percent(own.usedBytes / (own.usedBytes + own.freeBytes || 1)) : "–";
  };
  return (
    <Page title="Volumes" actions={<Search label="Filter volumes" />}>
      <Panel flush>
        <Show of={volumes}>
          {(all) => (
            <Table
              label="Volumes"
              rows={all.filter((one) => matchesSearch(one.metadata.name, one.node))}
              empty={
                all.length ? (
                  <Empty title="No volume matches the filter" />
                ) : (
                  <Empty title="No volumes">
                    A container's <code>volumes</code> in a manifest create them.
                  </Empty>
                )
              }
              columns={{
                Name: (one) => <span class="nowrap">{plain(one.metadata.name)}</span>,
                "?Task": (one) => <Link kind="task" name={one.task} />,
                Node: (one) => <Link kind="node" name={one.node} />,
                "?>Size": (one) => bytes(one.sizeBytes),
                "?>Used": used,
                "?Replica on": (one) => <Link kind="node" name={one.replica?.node} />,
                Replication: (one) => <Replication volume={one} />,
              }}
            />
          )}
        </Show>
      </Panel>
    </Page>
  );
}
