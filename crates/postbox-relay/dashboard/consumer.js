// One consumer's page: its problems, its queue, its workers, what they are running, and its charts.

import { pauseButton } from "./actions.js";
import { get, poll } from "./api.js";
import { CONSUMER_MEASURES, timeline } from "./charts.js";
import { badge, card, compactTable, empty, errorBox, h, heading, searchLink, table, update } from "./dom.js";
import { ago, duration, eventType, number } from "./format.js";
import { QUEUE_COLUMNS, problemRow, queueCounts } from "./overview.js";

/** @param {Consumer} consumer */
function workersCard({ workers }) {
  if (workers === null) return card("Workers", empty("This queue records no workers", "run `postbox migrate`."));
  if (workers.length === 0) {
    const advice = "start a worker. One that uses plain SQL is not listed.";
    return card("Workers", empty("No worker sends heartbeats", advice));
  }

  const rows = workers.map((worker) => [
    worker.name,
    worker.is_alive ? badge("ok", "alive") : badge("failing", "silent"),
    number(worker.concurrency),
    duration(worker.uptime_s),
    ago(worker.last_seen_s),
  ]);
  return card("Workers", table(["Worker", "State", "#Concurrency", "#Uptime", "#Heartbeat"], rows));
}

/** @param {Running[]} running */
function runningCard(running) {
  const rows = running.map((each) => [
    h("a", { href: `#/events/${each.event_id}` }, eventType(each.event_type)),
    each.worker ?? "–",
    duration(each.duration_s),
  ]);
  return rows.length > 0 && card("Running", table(["Event", "Worker", "#Duration"], rows));
}

/**
 * @param {Session} session
 * @param {Consumer} consumer
 */
function queueCard(session, consumer) {
  const name = consumer.consumer;
  const states = queueCounts(consumer);
  const totals = [consumer.unhandled, consumer.ignored, consumer.failures].map((n) => (n === null ? "–" : number(n)));
  const columns = [...QUEUE_COLUMNS, "#No handler?", "#Ignored?", "#Failed attempts?"];

  const header = h("header", "", h("h2", "", "Queue"), pauseButton(session, "consumer", name, consumer.paused));
  return h("section", "card", header, compactTable(columns, [[...states, ...totals]]));
}

/**
 * @param {Page} page
 * @param {string} name
 */
export function showConsumer({ root, session, signal }, name) {
  const charts = timeline(CONSUMER_MEASURES, () => name, signal);
  const failure = h("div", "");
  const health = h("div", "");
  const cards = h("div", "stack");
  const title = heading(`Consumer ${name}`, searchLink({ stream: name }, "Show events"), charts.range);
  update(root, title, failure, health, cards, charts.grid);

  async function load() {
    const overview = await get("overview");
    const problems = overview.problems.filter(({ stream }) => stream === name || stream === null);
    update(health, problems.length > 0 && card("Problems", h("ul", "problems", ...problems.map(problemRow))));

    const found = overview.consumers.find((each) => each.consumer === name);
    update(cards, ...(found ? [queueCard(session, found), workersCard(found), runningCard(found.running ?? [])] : []));
    await charts.load();
  }
  void poll(signal, load, (error) => {
    update(failure, error && errorBox(error));
    root.classList.toggle("stale", error !== null);
  });
}
