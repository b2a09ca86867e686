// Migrating a task: the preflight's verdict, the confirmation, and the progress.
import { useState } from "preact/hooks";
import { type Api, pathOf, post, write } from "../api";
import { bytes, duration, plain, toMs, words } from "../format";
import { useLoad, useObject, useWatch } from "../live";
import { Message, named, Badge, Facts, Link, Show } from "../parts/basics";
import { closeDialog, Confirm, dialog, Modal } from "../parts/dialog";
import { hasSucceeded, isReady, isUnderWay } from "../status";

export const ENDS_SHELLS = "A migration ends the terminals and `exec` commands in its task after 10 seconds.";

const TARGETS_LISTED = 200;
const TONES = { blocker: "bad", warning: "warn", info: "idle" } as const;

export function Migrate({ task, to = "" }: { task: string; to?: string }) {
  const [wanted, setWanted] = useState(to);
  const nodes = useWatch("nodes").data?.filter((node) => isReady(node) && !node.cordoned) ?? [];
  const preflight = useLoad(`${task} ${wanted}`, () =>
    post<Api<"PreflightMigrationResponse">>(pathOf("tasks", task, "preflight"), { target: wanted }),
  );
  const target = preflight.data?.target || wanted;
  const isBlocked = !preflight.data?.target || preflight.data.findings.some(({ severity }) => severity === "blocker");
  const run = async () => {
    const own = dialog.value;
    const started = await write<Api<"Migration">>(pathOf("tasks", task, "migrate"), { target });
    if (dialog.value === own) dialog.value = <Watching migration={started} />;
  };
  const names = new Set([to, ...nodes.slice(0, TARGETS_LISTED).map((node) => node.metadata.name)].filter(Boolean));
  return (
    <Confirm
      title={`Migrate ${task}`}
      verb="Migrate"
      command={["migrate", ...named(task), ...(target ? ["--to", target] : [])]}
      run={run}
      disabled={isBlocked}
    >
      <label>
        To
        <select value={wanted} onChange={(event) => setWanted(event.currentTarget.value)}>
          <option value="">The best node</option>
          {[...names].map((name) => (
            <option key={name} value={name}>
              {name}
            </option>
          ))}
        </select>
      </label>
      <Show of={preflight}>
        {({ source, estimate, findings }) => (
          <>
            <p class={`notice ${isBlocked ? "bad" : "good"}`} role="status">
              {isBlocked
                ? "The task can't migrate now."
                : `The task can migrate from ${source} to ${target}, with its memory and connections.`}
            </p>
            {estimate && !isBlocked && (
              <Facts
                facts={{
                  "Expected freeze": estimate.freeze && `${duration(toMs(estimate.freeze))} or more`,
                  "Pre-copy": estimate.precopy && `about ${duration(toMs(estimate.precopy))}`,
                  "To send": `${bytes(estimate.memoryBytes)} of memory, ${bytes(estimate.filesBytes)} of files`,
                }}
              />
            )}
            {findings.map(({ severity, message }) => (
              <p class="message">
                <Badge status={[TONES[severity], words(severity)]} /> <Message text={message} />
              </p>
            ))}
          </>
        )}
      </Show>
    </Confirm>
  );
}

function Watching({ migration }: { migration: Api<"Migration"> }) {
  const { name } = migration.metadata;
  const latest = useObject("migrations", name).data ?? migration;
  return (
    <Modal title={`${migration.task}: ${migration.source} → ${migration.target}`} onClose={closeDialog}>
      <Progress migration={latest} />
      <footer>
        <Link kind="migration" name={name} />
        <button onClick={closeDialog}>Close</button>
      </footer>
    </Modal>
  );
}

/** The stages that a user sees, each with the phases that end it. */
const STAGES: [string, Api<"MigrationPhase">[]][] = [
  ["Queue", ["reserved"]],
  ["Prepare", ["prepared"]],
  ["Pre-copy", ["frozen", "restored"]],
  ["Freeze", ["committed"]],
  ["Resume", ["resumed", "filled", "cleaned"]],
];

export function Progress({ migration }: { migration: Api<"Migration"> }) {
  const { history, progress, rounds, phase } = migration;
  const current = STAGES.findIndex(([, ends]) => !history.some((entry) => ends.includes(entry.phase)));
  const tone = (index: number) =>
    current < 0 || index < current ? "good" : index > current ? "idle" : phase === "aborted" ? "bad" : "busy";
  const largest = Math.max(...rounds.map((round) => round.sentBytes), 1);
  return (
    <div class="progress">
      <ol class="stages">
        {STAGES.map(([name], index) => (
          <li class={tone(index)} aria-current={index === current && "step"}>
            {name}
          </li>
        ))}
      </ol>
      <div role="status">
        {hasSucceeded(migration) && (
          <p class="notice good">
            Migrated to {migration.target}. Frozen for {duration(toMs(migration.freeze))}, {bytes(migration.sentBytes)}{" "}
            sent.
          </p>
        )}
        {phase === "aborted" && (
          <p class="notice bad">
            The task stays on {migration.source}: <Message text={migration.failure} />
          </p>
        )}
      </div>
      {progress && isUnderWay(migration) && (
        <Facts
          facts={{
            Round: progress.round,
            Left: `${bytes(progress.remainingBytes)}, at ${bytes(progress.bandwidthBytesPerSecond)}/s`,
            "Dirty rate": `${bytes(progress.dirtyBytesPerSecond)}/s`,
            "Expected freeze": progress.estimatedFreeze && duration(toMs(progress.estimatedFreeze)),
          }}
        />
      )}
      <Bars
        rows={rounds.slice(-12).map((round) => ({
          label: `Round ${round.number}`,
          start: 0,
          width: round.sentBytes / largest,
          text: `${bytes(round.sentBytes)} in ${duration(toMs(round.duration))}`,
        }))}
      />
    </div>
  );
}

/** Draws a bar for each row. `start` and `width` are shares of the whole. */
export const Bars = ({ rows }: { rows: { label: string; start: number; width: number; text: string }[] }) => (
  <div class="bars">
    {rows.map(({ label, start, width, text }) => (
      <>
        <span>{plain(label)}</span>
        <div>
          <div style={{ marginLeft: `${start * 100}%`, width: `${width * 100}%` }} />
        </div>
        <span class="dim">{text}</span>
      </>
    ))}
  </div>
);
