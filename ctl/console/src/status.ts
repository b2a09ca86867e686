// Sums up an object's state in a word and a color.
import type { Api } from "./api";
import { words } from "./format";

export type Tone = "good" | "busy" | "warn" | "bad" | "idle";
export type Status = [tone: Tone, text: string];

/** The balancer's threshold of contention, and the point where a node counts as saturated. */
export const CONTENDED = 0.8;
const SATURATED = 0.95;

export const loadTone = (share: number): Tone => (share >= SATURATED ? "bad" : share >= CONTENDED ? "warn" : "good");

export const condition = (conditions: Api<"Condition">[] = [], type: string) =>
  conditions.find((one) => one.type === type);

/** Returns the shares of a node's CPU and memory that are in use. */
export const shares = ({ capacity }: Api<"Node">, used?: Api<"UsageSample">) => ({
  cpu: (used?.cpuMillis ?? 0) / (capacity?.cpuMillis || 1),
  memory: (used?.workingSetBytes ?? 0) / (capacity?.memoryBytes || 1),
});

export function nodeStatus(node: Api<"Node">, used?: Api<"UsageSample">): Status {
  const { cpu, memory } = shares(node, used);
  const tone = loadTone(Math.max(cpu, memory));
  if (node.liveness === "lost") return ["bad", "Lost"];
  if (node.silent) return ["warn", "Silent"];
  const failing = node.conditions?.find((condition) => condition.reason === "ProbeFailed");
  if (failing) return ["warn", `${failing.type} failed`];
  if (node.diskPressure) return ["bad", "Disk pressure"];
  if (node.draining) return condition(node.conditions, "Drained")?.status ? ["idle", "Drained"] : ["busy", "Draining"];
  if (tone !== "good") return [tone, tone === "bad" ? "Saturated" : "Contended"];
  return node.cordoned ? ["idle", "Cordoned"] : ["good", "Ready"];
}

export function taskStatus(task: Api<"Task">): Status {
  if (task.migration) return ["busy", task.transferPhase === "frozen" ? "Frozen" : "Migrating"];
  if (task.paused) return ["idle", "Paused"];
  if (task.suspendedBy) return ["idle", "Suspended"];
  if (task.preemptedBy && task.phase === "stopped") return ["warn", "Preempted"];
  if (task.nodeSilent) return ["warn", "Unknown"];
  if (task.phase === "running") return task.ready ? ["good", "Running"] : ["warn", "Not ready"];
  if (task.phase === "exited") return task.lastExit?.code ? ["bad", "Failed"] : ["idle", "Completed"];
  const tones = {
    pending: "warn",
    preparing: "busy",
    backOff: "bad",
    stopping: "idle",
    failed: "bad",
    stopped: "idle",
    unknown: "bad",
  } as const;
  return [tones[task.phase], words(task.phase)];
}

export function workloadStatus({ status }: Api<"Workload">): Status {
  const ready = condition(status?.conditions, "Ready");
  if (status?.deleting) return ["idle", "Deleting"];
  if (status?.rollout) return status.rollout.paused ? ["warn", "Update paused"] : ["busy", "Updating"];
  if (condition(status?.conditions, "RolledBack")?.status) return ["warn", "Rolled back"];
  return ready?.status ? ["good", "Ready"] : [ready?.failed ? "bad" : "warn", words(ready?.reason) || "Not ready"];
}

export const hasSucceeded = (migration: Api<"Migration">) => !!condition(migration.conditions, "Succeeded")?.status;
export const isUnderWay = (migration: Api<"Migration">) => migration.phase !== "aborted" && !hasSucceeded(migration);

export function migrationStatus(migration: Api<"Migration">): Status {
  if (migration.phase === "aborted") return ["bad", "Aborted"];
  if (hasSucceeded(migration)) return ["good", "Succeeded"];
  return [
    "busy",
    migration.phase === "requested" ? "Queued" : migration.phase === "preCopy" ? "Pre-copy" : words(migration.phase),
  ];
}
