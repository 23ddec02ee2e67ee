// The charts. Each shows one measure, combined over the selected streams or consumers.

import { get } from "./api.js";
import { h, update } from "./dom.js";
import { duration, number } from "./format.js";

const HEIGHT = 130;
const RANGES = { 300: "Last 5 minutes", 900: "Last 15 minutes", 3600: "Last hour" };
/** The server samples at least every 15 seconds, so a longer distance between points is an outage. */
const GAP_MS = 45_000;

/** @param {number[]} values */
const sum = (values) => values.reduce((a, b) => a + b, 0);
/** @param {number[]} values */
const max = (values) => Math.max(...values);

/**
 * @typedef {object} Measure
 * @property {string} title
 * @property {string} note
 * @property {string} color A CSS variable.
 * @property {("streams" | "consumers")[]} of
 * @property {(stream: Measures) => number | null} read
 * @property {(values: number[]) => number} combine
 * @property {(value: number) => string} show
 * @property {number} top The least upper end of the axis.
 */

/** @type {Measure[]} */
export const MEASURES = [
  {
    title: "Rate",
    note: "events per second",
    color: "--accent",
    of: ["streams"],
    read: (s) => s.rate,
    combine: sum,
    show: number,
    top: 1,
  },
  {
    title: "Lag",
    note: "oldest unpublished",
    color: "--amber",
    of: ["streams"],
    read: (s) => s.lag_s,
    combine: max,
    show: duration,
    top: 1,
  },
  {
    title: "Latency",
    note: "write to publish",
    color: "--green",
    of: ["streams"],
    read: (s) => s.latency_s,
    combine: max,
    show: duration,
    top: 0.01,
  },
  {
    title: "Failures",
    note: "failing and dead",
    color: "--red",
    of: ["streams", "consumers"],
    read: (s) => s.retry + s.dead,
    combine: sum,
    show: number,
    top: 4,
  },
];

const [RATE, LAG, LATENCY, FAILURES] = MEASURES;

/** @type {Measure[]} */
export const CONSUMER_MEASURES = [
  { ...RATE, note: "applied per second", of: ["consumers"] },
  { ...LAG, note: "oldest not applied", of: ["consumers"] },
  FAILURES,
];

/**
 * The whole path, from the outbox to the handlers.
 * @type {Measure[]}
 */
export const PATH_MEASURES = [
  { ...RATE, title: "Published" },
  { ...RATE, title: "Applied", of: ["consumers"] },
  { ...LAG, note: "oldest event", of: ["streams", "consumers"] },
  LATENCY,
  FAILURES,
];

/**
 * A canvas cannot use CSS variables, so the color is resolved at each draw.
 * @param {HTMLElement} element
 * @param {string} variable
 */
function colorOf(element, variable, alpha = 1) {
  return () => {
    element.style.color = `var(${variable})`;
    return getComputedStyle(element).color.replace("rgb(", "rgba(").replace(")", `, ${alpha})`);
  };
}

/**
 * @param {Measure} measure
 * @param {AbortSignal} signal
 */
function chart({ title, note, color, of, read, combine, show, top }, signal) {
  const [current, canvas] = [h("strong", "", "–"), h("div", { role: "img", ariaLabel: `${title} over time` })];
  const head = h("header", "", h("div", "", h("h2", "", title), h("span", "muted", note)), current);
  /** @param {number | null | undefined} value */
  const showValue = (value) => update(current, typeof value === "number" ? show(value) : "–");
  const axis = { stroke: colorOf(canvas, "--muted"), font: "11px system-ui, sans-serif", ticks: { show: false } };
  const grid = { stroke: colorOf(canvas, "--line"), width: 1 };
  /** @param {number} seconds */
  const clock = (seconds) => new Date(seconds * 1000).toTimeString().slice(0, 5);
  const plot = new uPlot(
    {
      width: 240,
      height: HEIGHT,
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, sync: { key: "overview" } },
      scales: { y: { range: (_plot, _min, high) => [0, Math.max(top, (high ?? 0) * 1.15)] } },
      axes: [
        {
          ...axis,
          grid: { show: false },
          size: 24,
          space: 48,
          incrs: [60, 120, 300, 600, 900, 1800],
          values: (_, at) => at.map(clock),
        },
        { ...axis, grid, size: 52, space: 30, values: (_, ticks) => ticks.map((tick) => (tick ? show(tick) : "0")) },
      ],
      series: [{}, { stroke: colorOf(canvas, color), fill: colorOf(canvas, color, 0.12), width: 1.5 }],
      hooks: { setCursor: [({ data, cursor }) => showValue(data[1][cursor.idx ?? data[1].length - 1])] },
    },
    [[], []],
    canvas,
  );
  const resizing = new ResizeObserver(() => plot.setSize({ width: canvas.clientWidth, height: HEIGHT }));
  resizing.observe(canvas);
  addEventListener("theme", () => plot.redraw(), { signal });
  signal.addEventListener("abort", () => {
    resizing.disconnect();
    plot.destroy();
  });

  /**
   * @param {Point[]} points
   * @param {string | null} stream
   * @param {number} seconds The width of the time axis.
   */
  function draw(points, stream, seconds) {
    const values = points.map(({ at_ms, ...point }, n) => {
      const selected = of.flatMap((kind) => Object.entries(point[kind])).filter(([name]) => !stream || name === stream);
      const known = selected.flatMap(([, measures]) => read(measures) ?? []);
      return known.length && !(n > 0 && at_ms - points[n - 1].at_ms > GAP_MS) ? combine(known) : null;
    });
    const times = points.map((point) => point.at_ms / 1000);
    const end = times.at(-1) ?? Date.now() / 1000;
    plot.setData([times, values], false);
    plot.setScale("x", { min: end - seconds, max: end });
    showValue(values[plot.cursor.idx ?? values.length - 1]);
  }
  return { element: h("section", "card chart", head, canvas), draw };
}

/**
 * A row of charts, with their samples and the menu of their time range.
 * @param {Measure[]} measures
 * @param {() => string} selected A stream's or a consumer's name, or nothing for all.
 * @param {AbortSignal} signal
 */
export function timeline(measures, selected, signal) {
  /** @type {Point[]} */
  let points = [];
  const charts = measures.map((measure) => chart(measure, signal));
  const draw = () => charts.forEach((each) => each.draw(points, selected(), Number(range.value)));
  const ranges = Object.entries(RANGES).map(([seconds, label]) => new Option(label, seconds));
  const range = h("select", { ariaLabel: "Time range", onchange: draw }, ...ranges);

  async function load() {
    const after = points.at(-1)?.at_ms ?? 0;
    const series = await get("series", new URLSearchParams({ after: String(after) }));
    points = [...points.filter((point) => point.at_ms > after - 3_600_000), ...series.points];
    if (!signal.aborted) draw();
  }
  return { grid: h("div", "charts", ...charts.map((each) => each.element)), range, draw, load };
}
