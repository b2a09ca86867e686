import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import { useEffect, useRef, useState } from "preact/hooks";
import { pathOf, socket } from "../api";
import { plain } from "../format";
import { named, Command, Empty, Panel } from "../parts/basics";
import { NEEDS_OPERATOR } from "../parts/dialog";
import { mayOperate } from "../session";
import { color } from "../theme";

const SHELL = ["sh", "-c", "command -v bash >/dev/null && exec bash; exec sh"];
/** A WebSocket can't make its sender wait, so output beyond this backlog is dropped. */
const BACKLOG_BYTES_MAX = 4 << 20;

/** Runs a shell, but only at a click: a link must not run anything. */
export default function TaskTerminal({ task, container }: { task: string; container: string }) {
  const element = useRef<HTMLDivElement>(null);
  const [[session, setSession], [ended, setEnded]] = [useState(0), useState("")];
  useEffect(() => (session ? connect(element.current!, task, container, setEnded) : undefined), [session]);
  const open = (
    <button class="primary" disabled={!mayOperate(task)} onClick={() => (setEnded(""), setSession(session + 1))}>
      Open a terminal
    </button>
  );
  return (
    <Panel
      title="Terminal"
      actions={session > 0 && (ended ? open : <span class="dim">Shift+Tab leaves the terminal</span>)}
    >
      {ended && (
        <p class="notice idle" role="status">
          {plain(ended)}
        </p>
      )}
      {session > 0 ? (
        <div class="terminal" ref={element} />
      ) : (
        <Empty title="Run a shell in the task">
          <p>{mayOperate(task) ? "If the task migrates, the shell is ended after 10 seconds." : NEEDS_OPERATOR}</p>
          {open}
        </Empty>
      )}
      <Command words={["exec", "-it", ...named(task), ...(container ? ["-c", container] : []), "--", "sh"]} />
    </Panel>
  );
}

/** Returns a function that ends the session. */
function connect(parent: HTMLElement, task: string, container: string, onEnd: (why: string) => void) {
  const removeStyles = allowStyles();
  const theme = { background: color("terminal") };
  const terminal = new Terminal({
    fontFamily: color("mono"),
    fontSize: 13,
    theme,

    linkHandler: { activate() {} },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(parent);
  fit.fit();
  terminal.focus();
  terminal.attachCustomKeyEventHandler((event) => !(event.shiftKey && event.key === "Tab"));
  const size = { "size.rows": terminal.rows, "size.columns": terminal.cols };
  const shell = socket(pathOf("tasks", task, "exec"), {
    container,
    command: SHELL,
    tty: true,
    stdin: true,
    env: "TERM=xterm-256color",
    ...size,
  });
  const opened = new Promise((resolve) => (shell.onopen = resolve));
  let [why, backlog] = ["The connection has ended. The task must be running, and have `sh`.", 0];
  shell.onmessage = ({ data }) => {
    if (typeof data === "string") {
      const { exitCode, error } = JSON.parse(data);
      why = error?.message ?? `The shell has exited with code ${exitCode}.`;
    } else if (backlog < BACKLOG_BYTES_MAX) {
      backlog += data.byteLength;
      terminal.write(new Uint8Array(data), () => (backlog -= data.byteLength));
    }
  };
  shell.onclose = () => onEnd(why);
  terminal.onData((text) => opened.then(() => shell.send(new TextEncoder().encode(text))));
  terminal.onResize(({ rows, cols }) =>
    opened.then(() => shell.send(JSON.stringify({ resize: { rows, columns: cols } }))),
  );
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(parent);
  return () => {
    shell.onclose = shell.onmessage = null;
    shell.close();
    observer.disconnect();
    terminal.dispose();
    removeStyles();
  };
}

/**
 * The content security policy forbids the inline styles that xterm.js creates, so this sets them through the CSSOM
 * instead. Returns a function that undoes that.
 */
function allowStyles() {
  document.createElement = (name: string) => {
    const element = Document.prototype.createElement.call(document, name === "style" ? "template" : name);
    if (name === "style") {
      const sheet = new CSSStyleSheet();
      document.adoptedStyleSheets.push(sheet);
      Object.defineProperty(element, "textContent", { set: (text) => sheet.replaceSync(text) });
    } else if (name === "span") {
      element.setAttribute = (key, value) =>
        key === "style"
          ? void (element.style.cssText = value)
          : Element.prototype.setAttribute.call(element, key, value);
    }
    return element;
  };
  return () => {
    Reflect.deleteProperty(document, "createElement");
    document.adoptedStyleSheets = [];
  };
}
