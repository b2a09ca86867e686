import { useEffect, useRef, useState } from "preact/hooks";
import type { Api } from "../api";
import { percent, plural } from "../format";
import { Badge, Panel } from "../parts/basics";
import { href, navigate } from "../router";
import { shares, statusOf } from "../status";
import { color, theme } from "../theme";
import type { NodeUsage } from "./cluster";

const HEIGHT_MAX = 220;

/** Draws every node of a large cluster as a square, the darker the busier. The cards have the same for the keyboard. */
export function Heatmap({ nodes, usage }: { nodes: Api<"Node">[]; usage: NodeUsage }) {
  const canvas = useRef<HTMLCanvasElement>(null);
  const [[width, setWidth], [pointed, setPointed]] = [useState(0), useState(-1)];
  const cell = Math.max(Math.min(Math.floor(Math.sqrt((width * HEIGHT_MAX) / nodes.length)), 22), 4);
  const columns = Math.max(Math.floor(width / cell), 1);
  const height = Math.ceil(nodes.length / columns) * cell;
  useEffect(() => {
    const observer = new ResizeObserver(() => setWidth(canvas.current?.clientWidth ?? 0));
    observer.observe(canvas.current!);
    return () => observer.disconnect();
  }, []);
  useEffect(() => {
    const context = Object.assign(canvas.current!, {
      width: width * devicePixelRatio,
      height: height * devicePixelRatio,
    }).getContext("2d")!;
    const colors = Object.fromEntries(["good", "busy", "warn", "bad", "idle"].map((tone) => [tone, color(tone)]));
    context.scale(devicePixelRatio, devicePixelRatio);
    nodes.forEach((node, index) => {
      const used = usage.get(node.metadata.name);
      const [[tone], { cpu, memory }] = [statusOf(node.summary, used?.contention), shares(node, used)];
      context.fillStyle = colors[tone]!;
      context.globalAlpha = tone === "good" ? 0.15 + 0.85 * Math.max(cpu, memory) : 1;
      context.fillRect((index % columns) * cell, Math.floor(index / columns) * cell, cell - 1, cell - 1);
    });
  }, [nodes, usage, width, theme.value]);
  const indexAt = ({ offsetX, offsetY }: MouseEvent) =>
    offsetX < columns * cell ? Math.floor(offsetY / cell) * columns + Math.floor(offsetX / cell) : -1;
  const open = (node?: Api<"Node">) => node && navigate(href("nodes", node.metadata.name));
  const legend = (
    <>
      <Badge status={["good", "Ready"]} />
      <Badge status={["warn", "Contended or silent"]} />
      <Badge status={["bad", "Saturated or not ready"]} />
    </>
  );
  return (
    <Panel title="All nodes" actions={nodes[pointed] ? <Pointed node={nodes[pointed]} usage={usage} /> : legend}>
      <canvas
        class="heatmap"
        ref={canvas}
        style={{ height: `${width && height}px` }}
        role="img"
        aria-label={`The load of ${plural(nodes.length, "node")}`}
        onMouseMove={(event) => setPointed(indexAt(event))}
        onMouseLeave={() => setPointed(-1)}
        onClick={(event) => open(nodes[indexAt(event)])}
      />
    </Panel>
  );
}

function Pointed({ node, usage }: { node: Api<"Node">; usage: NodeUsage }) {
  const used = usage.get(node.metadata.name);
  const { cpu, memory } = shares(node, used);
  return (
    <>
      {node.metadata.name} · CPU {percent(cpu)} · memory {percent(memory)}{" "}
      <Badge status={statusOf(node.summary, used?.contention)} />
    </>
  );
}
