// Follows a log, also across migrations and elections. However fast the task writes, the work per second is bounded.
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { type Api, type ApiError, asApiError, pathOf, type Query, sleep, stream } from "../api";
import { count, plain } from "../format";
import { named, Choice, Command, Empty, Panel, Problem, Search } from "../parts/basics";
import { param } from "../router";

const LINES_KEPT = 10_000;
const LINES_SHOWN = 500;
const LINE_LENGTH_SHOWN = 2000;
const RENDER_INTERVAL_MS = 250;
/** How long reading may keep the page from responding. It then pauses for twice as long. */
const READ_TIME_MS = 15;

type Line = Api<"LogLine"> & { id: number; decoded?: string };
type Log = { lines: Line[]; error?: ApiError };

const decoder = new TextDecoder();
const textOf = (line: Line) =>
  (line.decoded ??= plain(
    decoder.decode(Uint8Array.from(atob(line.text), (byte) => byte.charCodeAt(0))).replace(/\r?\n$/, ""),
  ));

export function Logs({ task, container }: { task: string; container: string }) {
  const previous = param("previous") !== "";
  const log = useLog(task, { container, previous, follow: !previous });
  // While the user scrolls back, the lines stay as they were.
  const [held, setHeld] = useState<Line[]>();
  const [element, search] = [useRef<HTMLDivElement>(null), param("q").toLowerCase()];
  const matching = (held ?? log.lines).filter((line) => !search || textOf(line).toLowerCase().includes(search));
  useLayoutEffect(() => void (held || element.current?.scrollTo(0, element.current.scrollHeight)));
  useEffect(() => setHeld(undefined), [container, previous]);
  const onScroll = () => {
    const { scrollTop, scrollHeight, clientHeight } = element.current!;
    setHeld(scrollHeight - scrollTop - clientHeight < 20 ? undefined : (held ?? log.lines));
  };
  const actions = (
    <>
      {held && <button onClick={() => setHeld(undefined)}>Follow</button>}
      <Search label="Search the log" />
      <Choice name="previous" label="Run" options={{ "": "Current", true: "Previous" }} />
    </>
  );
  return (
    <Panel title="Logs" actions={actions}>
      {log.error && <Problem error={log.error} />}
      <div
        class="log"
        ref={element}
        onScroll={onScroll}
        tabIndex={0}
        role="log"
        aria-live="off"
        aria-label={`Log of ${task}`}
      >
        {matching.length > LINES_SHOWN && (
          <p class="dim">
            The last {LINES_SHOWN} of {count(matching.length)} lines. Search finds the others.
          </p>
        )}
        {matching.slice(-LINES_SHOWN).map((line) => (
          <div key={line.id} class={line.stream}>
            <time>{new Date(line.at).toTimeString().slice(0, 8)}</time>
            <span>{highlighted(textOf(line), search)}</span>
          </div>
        ))}
        {matching.length === 0 && (
          <Empty title={search ? `None of the last ${count(log.lines.length)} lines matches` : "No output yet"} />
        )}
      </div>
      <Command
        words={["logs", ...named(task), ...(container ? ["-c", container] : []), previous ? "--previous" : "--follow"]}
      />
    </Panel>
  );
}

function highlighted(whole: string, search: string) {
  const text = whole.length > LINE_LENGTH_SHOWN ? `${whole.slice(0, LINE_LENGTH_SHOWN)}…` : whole;
  const at = search ? text.toLowerCase().indexOf(search) : -1;
  return at < 0
    ? text
    : [text.slice(0, at), <mark>{text.slice(at, at + search.length)}</mark>, text.slice(at + search.length)];
}

function useLog(task: string, query: Query): Log {
  const [shown, setShown] = useState<Log>({ lines: [] });
  useEffect(() => {
    const [log, stopped]: [Log, AbortController] = [{ lines: [] }, new AbortController()];
    const publish = () =>
      setShown((old) =>
        old.lines.at(-1) === log.lines.at(-1) && old.error === log.error
          ? old
          : { ...log, lines: log.lines.slice(-LINES_KEPT) },
      );
    const timer = setInterval(publish, RENDER_INTERVAL_MS);
    void follow(pathOf("tasks", task, "logs"), query, log, stopped.signal);
    return () => {
      stopped.abort();
      clearInterval(timer);
    };
  }, [task, JSON.stringify(query)]);
  return shown;
}

async function follow(path: string, query: Query, log: Log, signal: AbortSignal) {
  let [start, id, pausedMs]: [Query, number, number] = [{ tailLines: LINES_KEPT }, 0, 0];
  do {
    // A browser has only six connections to a server for all its tabs, so a hidden tab gives its own back.
    const hidden = new AbortController();
    document.onvisibilitychange = () => hidden.abort();
    try {
      if (!document.hidden)
        for await (const { lines, cursor } of stream<Api<"LogsResponse">>(
          path,
          { ...query, ...start },
          AbortSignal.any([signal, hidden.signal]),
        )) {
          log.error = undefined;
          for (const line of lines) log.lines.push(Object.assign(line, { id: id++ }));
          if (log.lines.length > 2 * LINES_KEPT) log.lines = log.lines.slice(-LINES_KEPT);
          if (cursor) start = { "after.position": cursor.position, "after.atMs": cursor.atMs };
          if (performance.now() - pausedMs > READ_TIME_MS)
            pausedMs = await sleep(2 * READ_TIME_MS).then(() => performance.now());
        }
    } catch (error) {
      if (!hidden.signal.aborted) log.error = asApiError(error);
    }
    await sleep(2000);
  } while ((query.follow || id === 0) && !signal.aborted);
}
