import { useWatch } from "../live";
import { Choice, matchesSearch, Page, Panel, Search, Show } from "../parts/basics";
import { EventTable } from "../parts/details";
import { param } from "../router";

export function AllEvents() {
  const events = useWatch("events", param("level") ? "level=warning" : undefined);
  const actions = (
    <>
      <Search label="Filter events" />
      <Choice name="level" label="Level" options={{ "": "All", warning: "Warnings" }} />
    </>
  );
  return (
    <Page title="Events" actions={actions}>
      <Panel flush>
        <Show of={events}>
          {(all) => (
            <EventTable
              events={all.filter((one) => matchesSearch(one.object, one.reason, one.message, one.by))}
              withObject
            />
          )}
        </Show>
      </Panel>
    </Page>
  );
}
