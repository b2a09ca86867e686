// Keeps what a view shows current: objects by watching them, and everything else by polling.
import { signal } from "@preact/signals";
import { useEffect, useMemo, useState } from "preact/hooks";
import { type Api, type ApiError, asApiError, checked, get, type Query, sleep, socket } from "./api";
import { byName } from "./format";
import { token } from "./session";

/** Without `data` and `error`, it is still loading. With both, `data` is the last that is known, from `atMs`. */
export type Loaded<T> = { data?: T; error?: ApiError; atMs?: number };

/** Returns the data only if it is current, for figures that have no place for their age. */
export const current = <T>({ data, error }: Loaded<T>) => (error ? undefined : data);

/** While nothing that the console shows is known to be current: when it last was, or 0 if that is unknown. */
export const outdatedSinceMs = signal<number | undefined>(undefined);

type Kinds = {
  nodes: Api<"Node">;
  tasks: Api<"Task">;
  workloads: Api<"Workload">;
  migrations: Api<"Migration">;
  volumes: Api<"Volume">;
  events: Api<"Event">;
};
type Named = { metadata: { name: string } };

const RETRY_MS = 1000;
/** How long a watch outlives its last view, so that going back is instant. */
const LINGER_MS = 30_000;

class Watch {
  readonly state = signal<Loaded<Named[]>>({});
  users = 0;
  private objects = new Map<string, Named>();
  /** The sorted names, unless one was added or removed since. */
  private names?: string[];
  private index = 0;
  private timer?: number;
  private connection?: WebSocket;
  /** When the first connection ended since the objects were last published. */
  private endedMs?: number;

  constructor(
    private kind: string,
    private filter: string | undefined,
  ) {
    void this.run();
  }

  reconnect() {
    this.connection?.dispatchEvent(new Event("close"));
  }

  private async run() {
    await sleep(0);
    while ([...watches.values()].includes(this)) {
      const wasServed = await this.listen();
      // A browser hides why a WebSocket was refused. A list says why, and if it works, the index was too old.
      if (!wasServed)
        await this.probe().then(
          () => (this.index = 0),
          (error) => this.fail(asApiError(error)),
        );
      await sleep(this.state.value.error?.isTemporary === false ? 10 * RETRY_MS : RETRY_MS);
    }
  }

  private probe = () => get(this.kind, { filter: this.filter, pageSize: 1 });

  private fail(error: ApiError) {
    this.state.value = { data: error.isTemporary ? this.state.value.data : undefined, error, atMs: this.endedMs };
  }

  /** Resolves when the connection ends, with whether it had delivered a message. */
  private listen() {
    if (this.index === 0) [this.objects, this.names] = [new Map(), undefined];
    const connection = (this.connection = socket(`${this.kind}:watch`, {
      filter: this.filter,
      afterIndex: this.index,
    }));
    let wasServed = false;
    connection.onopen = () => this.index > 0 && this.publishSoon();
    connection.onmessage = ({ data }) => {
      try {
        this.apply(checked(JSON.parse(data)));
        wasServed = true;
      } catch {
        wasServed = false;
      }
    };
    return new Promise<boolean>((resolve) => {
      connection.onclose = () => {
        this.endedMs ??= Date.now();
        connection.onmessage = null;
        connection.close();
        resolve(wasServed);
      };
    });
  }

  private apply({ type, object, index }: { type: Api<"WatchEventType">; object?: Named; index: number }) {
    if (object) {
      const name = object.metadata.name;
      if (type === "deleted" || !this.objects.has(name)) this.names = undefined;
      if (type === "deleted") this.objects.delete(name);
      else this.objects.set(name, object);
    }
    this.index = Math.max(this.index, index);
    if (this.index > 0) this.publishSoon();
  }

  /** The more objects there are, the less often the views are rendered. */
  private publishSoon() {
    const publish = () => {
      this.timer = undefined;
      if (this.index === 0) return;
      this.endedMs = undefined;
      this.names ??= [...this.objects.keys()].sort(byName);
      this.state.value = { data: this.names.map((name) => this.objects.get(name)!) };
    };
    this.timer ??= window.setTimeout(publish, this.state.value.data ? 50 + this.objects.size / 10 : 0);
  }
}

const watches = new Map<string, Watch>();

/** Reopens all watches, because a connection to a machine that has failed may never close by itself. */
export const reconnectWatches = () => watches.forEach((watch) => watch.reconnect());

/** Returns the objects that a filter selects, sorted by name. */
export function useWatch<K extends keyof Kinds>(kind: K, filter?: string): Loaded<Kinds[K][]> {
  const key = `${kind} ${filter} ${token.value}`;
  const watch = useMemo(() => watches.get(key) ?? watches.set(key, new Watch(kind, filter)).get(key)!, [key]);
  useEffect(() => {
    watch.users++;
    const stop = () => --watch.users === 0 && watches.delete(key) && watch.reconnect();
    return () => void setTimeout(stop, LINGER_MS);
  }, [watch]);
  return watch.state.value as Loaded<Kinds[K][]>;
}

/** Returns one object, or `null` if it doesn't exist. */
export function useObject<K extends keyof Kinds>(kind: K, name: string): Loaded<Kinds[K] | null> {
  const { data, ...rest } = useWatch(kind, `name=${name}`);
  return { data: data && (data.find((one) => one.metadata.name === name) ?? null), ...rest };
}

/** Calls `load` whenever `key` changes, and every `intervalMs` while the page is visible. */
export function useLoad<T>(key: string, load: () => Promise<T>, intervalMs?: number): Loaded<T> {
  const [state, setState] = useState<Loaded<T> & { key?: string }>({});
  useEffect(() => {
    let isWanted = true;
    const update = async () => {
      const next = await load().then(
        (data): Loaded<T> => ({ data, atMs: Date.now() }),
        (error): Loaded<T> => ({ error: asApiError(error) }),
      );
      if (isWanted) setState((old) => ({ ...(old.key === key && next.error?.isTemporary && old), ...next, key }));
      return next.error?.code === 0;
    };
    void (async () => {
      let hasFailed = await update();
      while (intervalMs && (await sleep(hasFailed ? RETRY_MS : intervalMs), isWanted)) {
        if (!document.hidden) hasFailed = await update();
      }
    })();
    return () => (isWanted = false);
  }, [key, token.value]);
  return state.key === key ? state : {};
}

export const usePoll = <T>(path: string, query: Query, intervalMs: number) =>
  useLoad(path + JSON.stringify(query), () => get<T>(path, query), intervalMs);

/** The time, which changes every second. */
export const now = signal(Date.now());
setInterval(() => (now.value = Date.now()), 1000);
