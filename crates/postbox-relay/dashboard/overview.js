// The overview: health with its reasons, the consumers, the charts, and each stream's shards.

import { pauseButton } from "./actions.js";
import { get, poll } from "./api.js";
import { CONSUMER_MEASURES, MEASURES, PATH_MEASURES, timeline } from "./charts.js";
import { badge, card, compactTable, empty, errorBox, h, heading, hint, searchLink, update } from "./dom.js";
import { ago, duration, number, time } from "./format.js";
import { tenantOf } from "./tenant.js";

export const HEALTH = { ok: "Healthy", warning: "Needs attention", failing: "Failing" };
const HELD_STATES = /** @type {const} */ (["retry", "waiting", "delayed", "replay"]);
/** Dead events come first in every table, so that a phone shows them without scrolling. */
const QUEUE_STATES = /** @type {const} */ (["dead", "pending", "retry", "waiting", "early"]);
export const QUEUE_COLUMNS = ["#Dead", "#Pending", "#Retry?", "#Waiting?", "#Early?"];

/** @param {Problem} problem */
export function problemRow({ severity, stream, code, message, hint: advice }) {
  const link =
    (["dead", "late"].includes(code) && h("a", { href: "#/dead-letters" }, "Show dead letters")) ||
    (code === "retry" && searchLink({ state: "retry", stream: stream ?? "" }, "Show failing events")) ||
    (["unhandled", "aside"].includes(code) && searchLink({ state: "retry", stream: stream ?? "" }, "Show events")) ||
    (code === "early" && searchLink({ state: "early", stream: stream ?? "" }, "Show early events"));
  return h(
    "li",
    "",
    badge(severity, stream ?? (["database", "schedule"].includes(code) ? code : "tenants")),
    h("div", "", h("p", "", message), advice && hint(advice)),
    link,
  );
}

/**
 * Streams deliver straight into the queue of any other consumer.
 * @param {Consumer} consumer
 */
function needsReceiver({ from }) {
  return from !== "queue";
}

/** @param {Consumer} consumer */
function consumerBadges({ paused, handler_pause, may_replace, late }) {
  return [
    paused && badge("warning", "paused"),
    handler_pause && badge("warning", "paused by a handler"),
    may_replace !== null && badge("failing", "waits for an answer"),
    late > 0 && badge("warning", `${number(late)} late`),
  ];
}

/** @param {Overview} overview */
function healthCard({ health, problems }) {
  const details = problems.length
    ? h("ul", "problems", ...problems.map(problemRow))
    : hint("no event is late, failing or dead.");
  return h("section", `card health ${health}`, h("h2", "", HEALTH[health]), details);
}

/**
 * @param {string} stream
 * @param {string} state
 * @param {number} count
 */
function countLink(stream, state, count) {
  return count ? searchLink({ stream, state }, number(count)) : "0";
}

/**
 * A link for each state of the consumer's queue.
 * @param {Consumer} consumer
 */
export function queueCounts(consumer) {
  return QUEUE_STATES.map((state) => {
    const link = countLink(consumer.consumer, state, consumer[state]);
    return consumer.estimated.includes(state) ? h("span", "", "about ", link) : link;
  });
}

/**
 * Stands for the relay of a shard that has none. A tenant needs a relay only while it has events.
 * @param {Session} session
 * @param {Shard} shard
 */
function vacancy(session, { pending }) {
  if (tenantOf(session) === null) return badge("failing", "no relay");
  return badge("", pending > 0 ? "waiting" : "idle");
}

/**
 * @param {Session} session
 * @param {Overview} overview
 */
function noStreams(session, { problems }) {
  if (tenantOf(session) === null || problems.some(({ code }) => code === "database")) {
    return empty("No stream to show", "streams appear when `postbox relay` has started on this database.");
  }
  return empty("No stream has started yet", "a relay starts a tenant's streams when the tenant has its first event.");
}

/**
 * @param {Session} session
 * @param {Stream} stream
 */
function streamCard(session, { name, source, sink, paused, shards }) {
  /** @param {Shard} shard */
  const row = (shard) => [
    String(shard.shard),
    h("span", "cut", shard.owner ?? vacancy(session, shard)),
    countLink(name, "dead", shard.dead),
    (shard.pending_is_estimate ? "about " : "") + number(shard.pending),
    ...HELD_STATES.map((state) => countLink(name, state, shard[state])),
    duration(shard.oldest_unpublished_s),
    ago(shard.last_settled_s),
  ];
  const counts = ["#Dead?", "#Pending", "#Retry?", "#Waiting?", "#Delayed?", "#Replay?"];
  const columns = ["Shard?", "Relay", ...counts, "#Lag", "#Last progress"];

  const destination = session.queue_streams.includes(name) && session.consumers.length > 0 ? "the consumers" : sink;
  const route = sink ? `${source ? `from ${source} ` : ""}to ${destination}` : "not in this configuration";
  const title = h("h2", "", `Stream ${name}`, h("span", "muted", route), paused && badge("warning", "paused"));
  const header = h("header", "", title, pauseButton(session, "stream", name, paused));
  return h("section", "card", header, compactTable(columns, shards.map(row)));
}

/**
 * @param {Session} session
 * @param {Consumer[]} consumers
 */
function consumersCard(session, consumers) {
  /** @param {Consumer} consumer */
  const row = (consumer) => {
    const { consumer: name, source, from, receiver, backlog, paused } = consumer;
    const origin = [needsReceiver(consumer) && `from ${from}`, source && `in ${source}`].filter(Boolean).join(" ");
    const link = h("a", { href: `#/consumers/${encodeURIComponent(name)}`, className: "cut" }, name);
    const alive = consumer.workers?.filter((worker) => worker.is_alive).length;
    return [
      h("div", "consumer", link, origin && h("span", "muted", origin), ...consumerBadges(consumer)),
      ...queueCounts(consumer),
      consumer.lacks_worker ? badge("failing", "none") : String(alive ?? "–"),
      duration(consumer.lag_s),
      ago(consumer.last_applied_s),
      receiver ?? (needsReceiver(consumer) ? badge("failing", "no receiver") : "–"),
      backlog === null ? "–" : number(backlog),
      number(consumer.duplicates),
      pauseButton(session, "consumer", name, paused),
    ];
  };
  const ofBroker = ["Receiver?", "#In broker?", "#Duplicates?"];
  const columns = ["Consumer", ...QUEUE_COLUMNS, "#Workers", "#Lag", "#Last applied", ...ofBroker, "#Action"];
  return card("Consumers", compactTable(columns, consumers.map(row)));
}

/** @param {Schedule[]} schedules */
function schedulesCard(schedules) {
  /** @param {Schedule} schedule */
  const row = ({ schedule, source, cron, zone, event_type, next_at }) => [
    searchLink({ aggregate: "schedule", header: `schedule=${schedule}` }, h("span", "cut", schedule)),
    next_at ? time(next_at) : badge("failing", "never"),
    h("code", "", cron),
    zone,
    h("span", "cut", event_type),
    source ?? "–",
  ];
  return card(
    "Schedules",
    compactTable(["Schedule", "Next", "Cron", "Zone", "Event type", "Source?"], schedules.map(row)),
  );
}

/** @param {Session} session */
function measuresOf({ streams, consumers }) {
  if (streams.length === 0) return CONSUMER_MEASURES;
  return consumers.length === 0 ? MEASURES : PATH_MEASURES;
}

/** @param {Page} page */
export function showOverview({ root, session, signal }) {
  const hasStreams = session.streams.length > 0;
  /** @returns {string} */
  const selected = () => stream.value;
  const charts = timeline(measuresOf(session), selected, signal);
  const options = [...session.consumers, ...session.streams].map((name) => new Option(name));
  const stream = h(
    "select",
    { ariaLabel: "Consumer or stream in the charts", onchange: charts.draw },
    new Option(session.consumers.length ? "Everything" : "All streams", ""),
    ...options,
  );
  const problem = h("div", "");
  const health = h("div", "", h("p", "muted", "Loading…"));
  const consumers = h("div", "");
  const streams = h("div", "stack");
  const title = heading("Overview", options.length > 1 && stream, charts.range);
  update(root, title, problem, health, consumers, charts.grid, streams);

  async function load() {
    const overview = await get("overview");
    const none = h("div", "card", noStreams(session, overview));
    update(health, healthCard(overview));
    update(consumers, overview.consumers.length > 0 && consumersCard(session, overview.consumers));
    update(
      streams,
      ...overview.streams.map((each) => streamCard(session, each)),
      hasStreams && overview.streams.length === 0 && none,
      overview.schedules.length > 0 && schedulesCard(overview.schedules),
    );
    await charts.load();
  }
  void poll(signal, load, (error) => {
    update(problem, error && errorBox(error));
    root.classList.toggle("stale", error !== null);
  });
}
