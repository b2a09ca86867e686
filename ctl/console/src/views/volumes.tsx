import type { Api } from "../api";
import { age, bytes, percent, plain } from "../format";
import { now, usePoll, useWatch } from "../live";
import { Badge, Empty, Link, matchesSearch, Page, Panel, Search, Show } from "../parts/basics";
import { Table } from "../parts/table";
import type { Status } from "../status";

function lag({ replica, retiredReplica, replicationError }: Api<"Volume">): Status {
  const at = replica?.at ?? retiredReplica?.at;
  if (replica?.inSync) return ["good", "In sync"];
  if (at) return [replicationError ? "warn" : "good", `${age(now.value - Date.parse(at))} behind`];
  return replicationError ? ["bad", "No replica"] : replica ? ["busy", "First copy"] : ["idle", "Not replicated"];
}

export function Volumes() {
  const volumes = useWatch("volumes");
  // Only a list says how full a volume is.
  const measured = usePoll<Api<"ListVolumesResponse">>("volumes", {}, 30_000).data;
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
                Lag: (one) => (
                  <>
                    <Badge status={lag(one)} /> <span class="dim message">{plain(one.replicationError)}</span>
                  </>
                ),
              }}
            />
          )}
        </Show>
      </Panel>
    </Page>
  );
}
