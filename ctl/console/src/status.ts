// Shows the API's summary of an object's state as a text and a color. The console judges no health by itself.
import type { Api } from "./api";
import { words } from "./format";

export type Tone = "good" | "busy" | "warn" | "bad" | "idle";
export type Status = [tone: Tone, text: string];
export type Summary = Api<"StatusSummary">;

/** From the lowest level to the highest. */
const TONES: Record<Api<"StatusLevel">, Tone> = {
  ok: "good",
  idle: "idle",
  progressing: "busy",
  warning: "warn",
  critical: "bad",
};

/** The balancer's threshold of contention, for charts. */
export const CONTENDED = 0.8;

/** Joins the summaries of one object, as `clusterctl` does. */
export function statusOf(...summaries: (Summary | undefined)[]): Status {
  const known = summaries.filter((one) => one !== undefined);
  const tone = Object.values(TONES).findLast((one) => known.some(({ level }) => TONES[level] === one));
  return [tone ?? "warn", known.flatMap(({ status }) => status?.split(",")).join(", ") || "Unknown"];
}

export const condition = (conditions: Api<"Condition">[] = [], type: string) =>
  conditions.find((one) => one.type === type);

export const isReady = (node: Api<"Node">) => !!condition(node.conditions, "Ready")?.status;

/** Returns the shares of a node's CPU and memory that are in use. */
export const shares = ({ capacity }: Api<"Node">, used?: Api<"UsageSample">) => ({
  cpu: (used?.cpuMillis ?? 0) / (capacity?.cpuMillis || 1),
  memory: (used?.workingSetBytes ?? 0) / (capacity?.memoryBytes || 1),
});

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
