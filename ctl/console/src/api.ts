// Calls the public REST API. See docs/api.md.
import type { components } from "./schema";
import { refusal, token } from "./session";

type Schemas = components["schemas"];
/** The strings that are never empty where the console reads them. */
type Named =
  | "name"
  | "task"
  | "source"
  | "target"
  | "object"
  | "workload"
  | "image"
  | "user"
  | "topic"
  | "text"
  | "at"
  | "createdAt"
  | "startedAt";
type IsOmitted<T, K extends keyof T> = Required<T>[K] extends unknown[]
  ? false
  : Required<T>[K] extends object
    ? true
    : string extends T[K]
      ? K extends Named
        ? false
        : true
      : false;
/** A response has all its numbers, flags and lists, but omits empty strings and unset messages. */
type Filled<T> = T extends (infer Item)[]
  ? Filled<Item>[]
  : T extends object
    ? { [K in keyof T as IsOmitted<T, K> extends true ? never : K]-?: Filled<Required<T>[K]> } & {
        [K in keyof T as IsOmitted<T, K> extends true ? K : never]: Filled<T[K]>;
      }
    : T;

/** A message of the API, by its name in the OpenAPI file. */
export type Api<Name extends keyof Schemas> = Filled<Schemas[Name]>;
export type Query = Record<string, string | number | boolean | string[] | undefined>;

const READ_TIMEOUT_MS = 15_000;
const WRITE_RETRY_MS = 20_000;

export class ApiError extends Error {
  /** `code` is the HTTP status, or 0 if there was no response. `line` is that of a manifest's first mistake. */
  constructor(
    readonly code: number,
    message: string,
    readonly line?: number,
  ) {
    super(message);
  }

  get isTemporary() {
    return [0, 401, 429, 499].includes(this.code) || this.code >= 500;
  }
}

export const asApiError = (error: unknown) =>
  error instanceof ApiError ? error : new ApiError(0, "The cluster doesn't respond.");

export const sleep = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));

/** Returns the path of an object, or of one of its methods. */
export const pathOf = (kind: string, name: string, method?: string) =>
  `${kind}/${encodeURIComponent(name)}${method ? `:${method}` : ""}`;

function url(path: string, query: Query = {}) {
  const pairs = Object.entries(query).flatMap(([key, value]) => [value ?? []].flat().map((one) => [key, String(one)]));
  return `/v1/${path}${pairs.length ? `?${new URLSearchParams(pairs)}` : ""}`;
}

type Failure = { code: number; message: string; details?: { metadata?: { line?: string } }[] };

function toApiError({ code, message, details }: Failure) {
  const line = details?.find((detail) => detail.metadata?.line)?.metadata?.line;
  return new ApiError(code, message, line ? Number(line) : undefined);
}

/** Turns the API's `{"error": ...}` into an exception. */
export function checked<T>(message: T): T {
  const { error } = message as { error?: Failure };
  if (error) throw toApiError(error);
  return message;
}

async function send(path: string, query: Query, init: RequestInit) {
  const sent = token.value;
  if (!sent || refusal.value) throw new ApiError(401, "Log in to continue.");
  const headers = { Authorization: `Bearer ${sent}`, Accept: "application/x-ndjson, application/json" };
  const response = await fetch(url(path, query), { ...init, headers, credentials: "omit", cache: "no-store" });
  if (response.ok) return response;
  const { error }: { error?: Failure } = await response.json().catch(() => ({}));
  const message = error?.message ?? `HTTP status ${response.status}`;
  if (response.status === 401 && sent === token.value) refusal.value = message;
  throw toApiError({ ...error, code: response.status, message });
}

export async function get<T>(path: string, query: Query = {}): Promise<T> {
  return (await send(path, query, { signal: AbortSignal.timeout(READ_TIMEOUT_MS) })).json();
}

/** Changes the cluster. Retries through an election with one request ID, so that the change is made only once. */
export async function write<T>(path: string, query: Query = {}, init: RequestInit = {}): Promise<T> {
  const [requestId, deadline] = [crypto.randomUUID(), Date.now() + WRITE_RETRY_MS];
  for (;;) {
    try {
      return await post<T>(path, { ...query, requestId }, init);
    } catch (error) {
      if (![0, 503].includes(asApiError(error).code) || Date.now() > deadline) throw error;
      await sleep(500);
    }
  }
}

/** Makes a call that needs no request ID, and returns its last response. */
export async function post<T>(path: string, query: Query = {}, init: RequestInit = {}): Promise<T> {
  return (await postAll<T>(path, query, init)).at(-1)!;
}

/** Like `post`, but returns all responses. Each is one line of JSON. */
export async function postAll<T>(path: string, query: Query, init: RequestInit): Promise<T[]> {
  const body = await (await send(path, query, { method: "POST", ...init })).text();
  const lines = body.trimEnd().split("\n");
  return lines.map((line) => checked<T>(JSON.parse(line)));
}

/** Yields the messages of a stream. Unlike a WebSocket, it makes a fast sender wait. */
export async function* stream<T>(path: string, query: Query, signal: AbortSignal): AsyncGenerator<T> {
  const reader = (await send(path, query, { signal })).body!.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const lines = (rest + chunk.value).split("\n");
    rest = lines.pop()!;
    for (const line of lines) yield checked<T>(JSON.parse(line));
  }
}

export function socket(path: string, query: Query) {
  const opened = new WebSocket(location.origin.replace("http", "ws") + url(path, query), [
    "dray",
    `bearer.${token.value}`,
  ]);
  opened.binaryType = "arraybuffer";
  return opened;
}
