import type { ComponentChildren } from "preact";
import { type Api, pathOf, write } from "../api";
import { bytes, duration, plain, toMs, words } from "../format";
import { useObject, useWatch } from "../live";
import { Ago, Badge, Empty, Facts, Link, matchesSearch, NotFound, Page, Panel, Search, Show } from "../parts/basics";
import { Action, Confirm } from "../parts/dialog";
import { Table } from "../parts/table";
import { isUnderWay, migrationStatus } from "../status";
import { Bars, Progress } from "./migrate";

export function Migrations() {
  const migrations = useWatch("migrations");
  const empty = (
    <Empty title="No migrations">Drag a task to another node on the cluster's page, or drain a node.</Empty>
  );
  return (
    <Page title="Migrations" actions={<Search label="Filter migrations" />}>
      <Panel flush>
        <Show of={migrations}>
          {(all) => (
            <MigrationTable
              migrations={all.filter((one) => matchesSearch(one.task, one.source, one.target, one.reason))}
              empty={empty}
            />
          )}
        </Show>
      </Panel>
    </Page>
  );
}

export const MigrationTable = ({ migrations, empty }: { migrations: Api<"Migration">[]; empty: ComponentChildren }) => (
  <Table
    label="Migrations"
    page="migrations"
    rows={migrations.toReversed()}
    empty={empty}
    columns={{
      Name: (one) => <Link kind="migration" name={one.metadata.name} />,
      Task: (one) => <Link kind="task" name={one.task} />,
      "?Nodes": (one) => (
        <span class="nowrap">
          <Link kind="node" name={one.source} /> → <Link kind="node" name={one.target} />
        </span>
      ),
      Status: (one) => <Badge status={migrationStatus(one)} />,
      ">Freeze": (one) => (one.freeze ? duration(toMs(one.freeze)) : "–"),
      "?Started": (one) => <Ago at={one.metadata.createdAt} />,
      "?Reason": (one) => <span class="message">{plain(one.reason)}</span>,
    }}
  />
);

export function Migration({ name }: { name: string }) {
  const migration = useObject("migrations", name);
  return (
    <Show of={migration}>
      {(one) => (one ? <Details migration={one} /> : <NotFound kind="migration" name={name} />)}
    </Show>
  );
}

function Details({ migration }: { migration: Api<"Migration"> }) {
  const {
    metadata: { name, createdAt },
    task,
    params,
  } = migration;
  const cancel = (
    <Confirm
      title={`Cancel ${name}`}
      verb="Cancel the migration"
      command={["cancel", name]}
      run={() => write(pathOf("migrations", name, "cancel"))}
    >
      <p>
        {task} stays on {migration.source}.
      </p>
    </Confirm>
  );
  return (
    <Page
      title={name}
      kind="migration"
      status={migrationStatus(migration)}
      actions={
        isUnderWay(migration) && (
          <Action on={task} opens={cancel}>
            Cancel…
          </Action>
        )
      }
    >
      <div class="columns">
        <Panel title="Progress">
          <Progress migration={migration} />
        </Panel>
        <Panel title="Details">
          <Facts
            facts={{
              Task: <Link kind="task" name={task} />,
              From: <Link kind="node" name={migration.source} />,
              To: <Link kind="node" name={migration.target} />,
              Reason: migration.reason,
              Started: <Ago at={createdAt} />,
              Mode: words(params?.mode),
              Memory: migration.memoryBytes > 0 && bytes(migration.memoryBytes),
              "Sent while frozen": migration.frozenBytes > 0 && bytes(migration.frozenBytes),
            }}
          />
        </Panel>
      </div>
      {migration.steps.length > 0 && (
        <Panel title="Steps">
          <Steps steps={migration.steps} />
        </Panel>
      )}
    </Page>
  );
}

function Steps({ steps }: { steps: Api<"MigrationStep">[] }) {
  const spans = steps.map((step) => ({ ...step, atMs: Date.parse(step.startedAt), tookMs: toMs(step.duration) }));
  const firstMs = Math.min(...spans.map(({ atMs }) => atMs));
  const wholeMs = Math.max(...spans.map(({ atMs, tookMs }) => atMs + tookMs - firstMs), 1);
  return (
    <Bars
      rows={spans.map(({ side, name, atMs, tookMs }) => ({
        label: `${words(side)}: ${name}`,
        start: (atMs - firstMs) / wholeMs,
        width: tookMs / wholeMs,
        text: duration(tookMs),
      }))}
    />
  );
}
