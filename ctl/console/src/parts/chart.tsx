import { useEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import { color, theme } from "../theme";

export type Series = { name: string; points: [atMs: number, value: number][] };
export type Marker = { atMs: number; text: string };
type Props = {
  label: string;
  series: Series[];
  format: (value: number) => string;
  markers?: Marker[];
  limit?: number;
  /** Whether the axis has steps in powers of two. */
  isBinary?: boolean;
  height?: number;
};

const COLORS = 6;
const FONT = "11px Inter, system-ui, sans-serif";

/** Draws values over time, with a vertical line at each marker and a horizontal one at the limit. */
export function Chart(props: Props) {
  const [element, plot, latest] = [useRef<HTMLDivElement>(null), useRef<uPlot | null>(null), useRef(props)];
  latest.current = props;
  useEffect(() => {
    const [parent, height] = [element.current!, props.height ?? 160];
    const own = (plot.current = new uPlot(
      { ...options(() => latest.current), width: parent.clientWidth, height },
      data(props),
      parent,
    ));
    const observer = new ResizeObserver(() => own.setSize({ width: parent.clientWidth, height }));
    observer.observe(parent);
    return () => {
      observer.disconnect();
      own.destroy();
    };
  }, [theme.value, props.series.map(({ name }) => name).join()]);
  useEffect(() => plot.current?.setData(data(props)));
  const summary = props.series.map(({ name, points }) => `${name} ${props.format(points.at(-1)?.[1] ?? 0)}`);
  return <div class="chart" ref={element} role="img" aria-label={`${props.label}. Now: ${summary.join(", ")}`} />;
}

const data = ({ series }: Props) =>
  uPlot.join(series.map(({ points }) => [points.map(([atMs]) => atMs), points.map(([, value]) => value)]));

function options(props: () => Props): Omit<uPlot.Options, "width" | "height"> {
  const { series, format } = props();
  const axis = { stroke: color("dim"), font: FONT, ticks: { show: false }, grid: { stroke: color("line"), width: 1 } };
  const clock = (atMs: number, stepMs = 0) =>
    new Date(atMs).toLocaleTimeString("en-GB", { timeStyle: stepMs < 60_000 ? "medium" : "short" });
  const lines = series.map(({ name }, index): uPlot.Series => {
    const stroke = color(`series-${index % COLORS}`);
    const value = (_: uPlot, y: number | null) => (y === null ? "" : format(y));
    return {
      label: name,
      stroke,
      width: 1.75,
      points: { show: false },
      fill: series.length === 1 ? `${stroke}22` : undefined,
      value,
    };
  });
  return {
    ms: 1,
    padding: [18, 24, 0, 0],
    cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_, __, max) => [0, Math.max(max * 1.15, props().limit ? props().limit! * 1.3 : 10)] } },
    axes: [
      {
        ...axis,
        size: 28,
        gap: 9,
        space: 80,
        grid: { show: false },
        values: (_, times, __, ___, stepMs) => times.map((at) => clock(at, stepMs)),
      },
      {
        ...axis,
        size: 62,
        space: 26,
        ...(props().isBinary && { incrs: Array.from({ length: 50 }, (_, power) => 2 ** power) }),
        values: (_, values) => values.map(format),
      },
    ],
    series: [{ label: "Time", value: (_, at) => (at === null ? "" : clock(at)) }, ...lines],
    hooks: { draw: [(plot) => annotate(plot, props())] },
  };
}

function annotate(plot: uPlot, { markers = [], limit }: Props) {
  const [{ ctx, bbox }, scale] = [plot, devicePixelRatio];
  const line = (stroke: string, [x1, y1, x2, y2]: [number, number, number, number]) => {
    ctx.strokeStyle = ctx.fillStyle = color(stroke);
    ctx.stroke(new Path2D(`M${x1} ${y1}L${x2} ${y2}`));
  };
  ctx.save();
  ctx.setLineDash([4 * scale, 3 * scale]);
  Object.assign(ctx, {
    lineWidth: scale,
    font: FONT.replace("11", String(11 * scale)),
    textAlign: "right",
    textBaseline: "top",
  });
  if (limit)
    line("warn", [bbox.left, plot.valToPos(limit, "y", true), bbox.left + bbox.width, plot.valToPos(limit, "y", true)]);
  markers.forEach(({ atMs, text }, index) => {
    const x = Math.min(plot.valToPos(atMs, "x", true), bbox.left + bbox.width);
    if (!(x >= bbox.left)) return;
    line("busy", [x, bbox.top, x, bbox.top + bbox.height]);
    ctx.fillText(text, x - 4 * scale, bbox.top + ((index % 3) * 13 - 14) * scale);
  });
  ctx.restore();
}
