// The overview: health with its reasons, the charts, each stream's shards, and the consumers.

import { pauseButton } from "./actions.js";
import { get, poll } from "./api.js";
import { CONSUMER_MEASURES, MEASURES, PATH_MEASURES, timeline } from "./charts.js";
import { badge, card, empty, errorBox, h, heading, hint, searchLink, table, update } from "./dom.js";
import { ago, duration, number } from "./format.js";
import { tenantOf } from "./tenant.js";

export const HEALTH = { ok: "Healthy", warning: "Needs attention", failing: "Failing" };
const HELD_STATES = /** @type {const} */ (["retry", "waiting", "delayed", "replay", "dead"]);
export const QUEUE_STATES = /** @type {const} */ (["pending", "retry", "waiting", "early", "dead"]);

/** @param {Problem} problem */
export function problemRow({ severity, stream, code, message, hint: advice }) {
  const link =
    (code === "dead" && h("a", { href: "#/dead-letters" }, "Show dead letters")) ||
    (code === "retry" && searchLink({ state: "retry", stream: stream ?? "" }, "Show failing events")) ||
    (code === "early" && searchLink({ state: "early", stream: stream ?? "" }, "Show early events"));
  return h(
    "li",
    "",
    badge(severity, stream ?? (code === "database" ? "database" : "tenants")),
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

/**
 * @param {Session} session
 * @param {Overview} overview
 */
function healthCard(session, { health, problems, streams, consumers }) {
  const running = [
    streams.length > 0 && tenantOf(session) === null && "every stream has a relay",
    consumers.some(needsReceiver) && "every consumer of a broker has a receiver",
  ].filter(Boolean);
  const details = problems.length
    ? h("ul", "problems", ...problems.map(problemRow))
    : hint(`${running.length ? `${running.join(", ")}, and ` : ""}no event is late, failing or dead.`);
  return h("section", `card health ${health}`, h("h2", "", HEALTH[health]), details);
}

/**
 * @param {string} stream
 * @param {string} state
 * @param {number} count
 */
export function countLink(stream, state, count) {
  return count ? searchLink({ stream, state }, number(count)) : "0";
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
    shard.owner ?? vacancy(session, shard),
    duration(shard.oldest_unpublished_s),
    (shard.pending_is_estimate ? "about " : "") + number(shard.pending),
    ...HELD_STATES.map((state) => countLink(name, state, shard[state])),
    ago(shard.last_settled_s),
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
  const header = h("header", "", title, pauseButton(session, "stream", name, paused));
  return h("section", "card", header, table(columns, shards.map(row)));
}

/**
 * @param {Session} session
 * @param {Consumer[]} consumers
 */
function consumersCard(session, consumers) {
  /** @param {Consumer} consumer */
  const row = (consumer) => {
    const { consumer: name, source, from, receiver, backlog, paused } = consumer;
    const route = h("span", "muted", `from ${from}${source ? ` into ${source}` : ""}`);
    const link = h("a", { href: `#/consumers/${encodeURIComponent(name)}` }, name);
    const alive = consumer.workers?.filter((worker) => worker.is_alive).length;
    return [
      h("div", "consumer", link, route, paused && badge("warning", "paused")),
      receiver ?? (needsReceiver(consumer) ? badge("failing", "no receiver") : "–"),
      backlog === null ? "–" : number(backlog),
      duration(consumer.lag_s),
      ...QUEUE_STATES.map((state) => countLink(name, state, consumer[state])),
      number(consumer.duplicates),
      ago(consumer.last_applied_s),
      consumer.lacks_worker ? badge("failing", "none") : String(alive ?? "–"),
      pauseButton(session, "consumer", name, paused),
    ];
  };
  const columns = [
    "Consumer",
    "Receiver",
    "#In broker",
    "#Lag",
    "#Pending",
    "#Retry",
    "#Waiting",
    "#Early",
    "#Dead",
    "#Duplicates",
    "#Last applied",
    "#Workers",
    "#Action",
  ];
  return card("Consumers", table(columns, consumers.map(row)));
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
  const options = [...session.streams, ...session.consumers].map((name) => new Option(name));
  const stream = h(
    "select",
    { ariaLabel: "Stream or consumer in the charts", onchange: charts.draw },
    new Option(session.consumers.length ? "Everything" : "All streams", ""),
    ...options,
  );
  const [problem, health, cards] = [h("div", ""), h("div", "", h("p", "muted", "Loading…")), h("div", "stack")];
  update(root, heading("Overview", options.length > 1 && stream, charts.range), problem, health, charts.grid, cards);

  async function load() {
    const overview = await get("overview");
    const none = h("div", "card", noStreams(session, overview));
    update(health, healthCard(session, overview));
    update(
      cards,
      ...overview.streams.map((each) => streamCard(session, each)),
      hasStreams && overview.streams.length === 0 && none,
      overview.consumers.length > 0 && consumersCard(session, overview.consumers),
    );
    await charts.load();
  }
  void poll(signal, load, (error) => {
    update(problem, error && errorBox(error));
    root.classList.toggle("stale", error !== null);
  });
}
