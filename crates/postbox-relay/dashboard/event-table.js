// The table of a search: one row for each event, with its state for each consumer and stream.

import { badge, compactTable, h, searchLink } from "./dom.js";
import { eventType, time } from "./format.js";

/** @typedef {Pick<Listed, "stream" | "state" | "attempts" | "error"> & { due_at?: string | null }} Delivery */

/**
 * Whether a stream has put the event into the consumers' queues. That does not say whether they have applied it.
 * @param {Session} session
 * @param {{ stream: string, state: string }} delivery
 */
export function isHandedOver({ queue_streams }, { stream, state }) {
  return state === "published" && queue_streams.includes(stream);
}

/**
 * The API lists an event once for each stream and consumer. This collects those rows.
 * @param {Listed[]} events
 */
export function groupByEvent(events) {
  /** @type {Map<string, Listed[]>} */
  const groups = new Map();
  for (const event of events) groups.set(event.event_id, [...(groups.get(event.event_id) ?? []), event]);
  return [...groups.values()];
}

/**
 * @param {Session} session
 * @param {Listed[]} listed The rows of one event.
 * @param {ConsumerState[]} states
 * @returns {Delivery[]}
 */
function deliveries(session, listed, states) {
  const ofConsumers = states.map(({ consumer, ...state }) => ({ stream: consumer, ...state }));
  const others = listed.filter((row) => !ofConsumers.some(({ stream }) => stream === row.stream));
  const hasConsumer = [...ofConsumers, ...others].some(({ stream }) => session.consumers.includes(stream));

  return [...ofConsumers, ...others.filter((row) => !hasConsumer || !isHandedOver(session, row))];
}

/**
 * @param {Session} session
 * @param {Delivery} delivery
 */
function stateLine({ streams, consumers }, { stream, state, due_at }) {
  const needsName = streams.length + consumers.length > 1 || ![...streams, ...consumers].includes(stream);
  const name = consumers.includes(stream) || consumers.length === 0 ? stream : `stream ${stream}`;

  return h(
    "div",
    "delivery",
    badge(state),
    needsName && stream && name,
    due_at && h("span", "", "until ", time(due_at)),
  );
}

/**
 * One line for each delivery, beside the line of its state. There is no cell if all lines would be empty.
 * @param {Delivery[]} all
 * @param {(delivery: Delivery) => Child} content
 */
function lines(all, content) {
  const contents = all.map(content);
  return contents.some(Boolean) && h("div", "lines", ...contents.map((each) => h("div", "delivery", each || "–")));
}

/**
 * @param {Session} session
 * @param {Listed[]} listed The rows of one event.
 * @param {ConsumerState[]} states
 */
function row(session, listed, states) {
  // A consumer's row has the time of arrival, so the earliest time is the closest to the time of writing.
  const [event] = listed.toSorted((a, b) => a.written_at.localeCompare(b.written_at));
  const aggregate = `${event.aggregate_type}/${event.aggregate_id}`;
  const link = { href: `#/events/${encodeURIComponent(event.event_id)}`, className: "row-link" };

  const all = deliveries(session, listed, states);

  return [
    h("a", link, h("span", "cut", eventType(event.event_type)), h("span", "id", event.event_id)),
    h("div", "deliveries", ...all.map((delivery) => stateLine(session, delivery))),
    event.aggregate_type ? searchLink({ aggregate }, h("span", "cut", aggregate)) : "–",
    time(event.written_at),
    lines(all, ({ attempts }) => attempts > 0 && String(attempts)),
    lines(
      all,
      ({ stream, error }) => error && h("span", { className: "cut wide", title: `${stream}: ${error}` }, error),
    ),
  ];
}

/**
 * @param {Session} session
 * @param {Responses["events"]} found
 * @param {string} when The heading of the time.
 */
export function eventTable(session, { events, consumer_states }, when) {
  const rows = groupByEvent(events).map((listed) => row(session, listed, consumer_states[listed[0].event_id] ?? []));
  return compactTable(["Event", "State", "Aggregate", when, "#Failures?", "Last error?"], rows);
}
