// The overview: health with its reasons, the charts, and each stream's shards.

import { pauseButton } from "./actions.js";
import { get, poll } from "./api.js";
import { MEASURES, chart } from "./charts.js";
import { badge, empty, errorBox, h, heading, hint, searchLink, table, update } from "./dom.js";
import { duration, number } from "./format.js";

export const HEALTH = { ok: "Healthy", warning: "Needs attention", failing: "Failing" };
const RANGES = { 300: "Last 5 minutes", 900: "Last 15 minutes", 3600: "Last hour" };
const HELD_STATES = /** @type {const} */ (["retry", "waiting", "delayed", "replay", "dead"]);

/** @param {Problem} problem */
function problemRow({ severity, stream, code, message, hint: advice }) {
  const link =
    (code === "dead" && h("a", { href: "#/dead-letters" }, "Show dead letters")) ||
    (code === "retry" && searchLink({ state: "retry", stream: stream ?? "" }, "Show failing events"));
  return h(
    "li",
    "",
    badge(severity, stream ?? "database"),
    h("div", "", h("p", "", message), advice && hint(advice)),
    link,
  );
}

/** @param {Overview} overview */
function healthCard({ health, problems }) {
  const details = problems.length
    ? h("ul", "problems", ...problems.map(problemRow))
    : hint("every stream has a relay, and no event is late, failing or dead.");
  return h("section", `card health ${health}`, h("h2", "", HEALTH[health]), details);
}

/**
 * @param {Session} session
 * @param {Stream} stream
 */
function streamCard(session, stream) {
  const { name, source, sink, paused, shards } = stream;
  /** @param {Shard} shard */
  const row = (shard) => [
    String(shard.shard),
    shard.owner ?? badge("failing", "no relay"),
    duration(shard.oldest_unpublished_s),
    (shard.pending_is_estimate ? "about " : "") + number(shard.pending),
    ...HELD_STATES.map((state) => (shard[state] ? searchLink({ stream: name, state }, number(shard[state])) : "0")),
    shard.last_settled_s === null ? "–" : `${duration(shard.last_settled_s)} ago`,
  ];
  const columns = [
    "Shard",
    "Relay",
    "#Lag",
    "#Pending",
    "#Retry",
    "#Waiting",
    "#Delayed",
    "#Replay",
    "#Dead",
    "#Last progress",
  ];
  const route = sink ? `${source ? `from ${source} ` : ""}to ${sink}` : "not in this configuration";
  const title = h("h2", "", `Stream ${name}`, h("span", "muted", route), paused && badge("warning", "paused"));
  return h("section", "card", h("header", "", title, pauseButton(session, stream)), table(columns, shards.map(row)));
}

/** @param {Page} page */
export function showOverview({ root, session, signal }) {
  /** @type {Point[]} */
  let points = [];
  const charts = MEASURES.map((measure) => chart(measure, signal));
  const draw = () => charts.forEach((each) => each.draw(points, stream.value, Number(range.value)));
  const options = session.streams.map((name) => new Option(name));
  const stream = h(
    "select",
    { ariaLabel: "Stream in the charts", onchange: draw },
    new Option("All streams", ""),
    ...options,
  );
  const ranges = Object.entries(RANGES).map(([seconds, label]) => new Option(label, seconds));
  const range = h("select", { ariaLabel: "Time range", onchange: draw }, ...ranges);
  const [problem, health, streams] = [h("div", ""), h("div", "", h("p", "muted", "Loading…")), h("div", "stack")];
  const grid = h("div", "charts", ...charts.map((each) => each.element));
  update(root, heading("Overview", options.length > 1 && stream, range), problem, health, grid, streams);

  async function load() {
    const overview = await get("overview");
    const none = h(
      "div",
      "card",
      empty("No stream to show", "streams appear when `postbox relay` has started on this database."),
    );
    update(health, healthCard(overview));
    update(streams, ...(overview.streams.length ? overview.streams.map((each) => streamCard(session, each)) : [none]));
    const after = points.at(-1)?.at_ms ?? 0;
    const series = await get("series", new URLSearchParams({ after: String(after) }));
    points = [...points.filter((point) => point.at_ms > after - 3_600_000), ...series.points];
    if (!signal.aborted) draw();
  }
  void poll(signal, load, (error) => {
    update(problem, error && errorBox(error));
    root.classList.toggle("stale", error !== null);
  });
}
