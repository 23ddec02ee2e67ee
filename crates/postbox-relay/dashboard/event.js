// One event: its timeline in each stream and consumer, its attributes, headers and payload.

import { operationButton, verbsFor } from "./actions.js";
import { asFailure, get, poll } from "./api.js";
import { badge, card, empty, errorBox, h, heading, hint, searchLink, update } from "./dom.js";
import { isHandedOver } from "./event-table.js";
import { eventType, events, indentJson, number, time } from "./format.js";

/** @type {Record<string, string>} */
const STATES = {
  pending: "Not sent yet",
  published: "Published",
  ignored: "Ignored by the routes",
  skipped: "Skipped: the stream began after this event",
  retry: "Waiting for the next attempt",
  waiting: "Waiting behind an earlier event of its aggregate",
  delayed: "Scheduled for",
  dead: "Dead: it stays here until you retry or discard it",
  replay: "Queued for replay",
  discarded: "Discarded",
};

/** @type {Record<string, string>} */
const CONSUMER_STATES = {
  ...STATES,
  pending: "Not applied yet",
  early: "Waiting for an event with a lower aggregate_seq",
  applied: "Applied",
  ignored: "Ignored: the consumer does not handle this type",
};
/** The server counts no further. */
const WAITING_MAX = 1000;
const FINAL_STATES = ["published", "ignored", "skipped", "applied"];

/**
 * @param {string} state
 * @param {string} title
 * @param {string | null} at
 * @param {Child[]} details
 */
function step(state, title, at, ...details) {
  return h("li", state, h("header", "", h("strong", "", title), at && time(at)), ...details);
}

/**
 * A link to the event that this one waits for, or to those that wait for it.
 * @param {EventDetail} event
 * @param {Trace} trace
 */
function blocking({ aggregate_type, aggregate_id }, { stream, waits_for, waiting }) {
  if (waits_for) return h("p", "", "It waits for ", h("a", { href: `#/events/${waits_for}` }, `event ${waits_for}`));

  const selection = { aggregate: `${aggregate_type}/${aggregate_id}`, stream, state: "waiting" };
  const count = (waiting === WAITING_MAX ? "at least " : "") + events(waiting);
  return waiting > 0 && h("p", "", "It holds up ", searchLink(selection, count));
}

/**
 * @param {Session} session
 * @param {EventDetail} event
 * @param {Trace} trace
 */
function timeline(session, event, trace) {
  const { event_id, written_at, due_at, failures } = event;
  const { stream, state, published_at, relay, attempts, stack, operator, next_attempt_at } = trace;
  const error = stack ? `${trace.error?.split("\n")[0]}\n${stack}` : trace.error;
  const isConsumer = session.consumers.includes(stream);
  const own = failures.filter((failure) => failure.stream === stream);
  const steps = own.map((failure) => {
    const note = `Attempts used: ${failure.attempts}${failure.relay ? ` · relay ${failure.relay}` : ""}`;
    const title = isConsumer ? "Handler failed" : "Delivery failed";
    return step(failure.state, title, failure.at, h("pre", "", failure.error), h("p", "muted", note));
  });
  const details = [
    error && error !== own.at(-1)?.error && h("pre", "", error),
    isConsumer && attempts > 0 && own.length === 0 && h("p", "muted", `Attempts used: ${attempts}`),
    blocking(event, trace),
    state === "pending" && due_at && h("p", "muted", "Due: ", time(due_at)),
    next_attempt_at && h("p", "muted", "Next attempt: ", time(next_attempt_at)),
    published_at && relay && h("p", "muted", `Relay ${relay}`),
    operator && h("p", "muted", `Last operation: ${operator}`),
    state === "discarded" && !operator && h("a", { href: "#/operations" }, "Show who has discarded events"),
  ];
  const at = state === "delayed" ? due_at : published_at;
  const selection = new URLSearchParams({ id: event_id, stream, state });
  const buttons = verbsFor(state).map((verb) => operationButton(session, verb, selection));
  const title = h("h2", "", stream ? `${isConsumer ? "Consumer" : "Stream"} ${stream}` : "Delivery", badge(state));
  const list = h(
    "ol",
    "timeline",
    isConsumer ? step("", "Received", trace.written_at) : step("", "Written", written_at),
    ...steps,
    step(state, (isConsumer ? CONSUMER_STATES : STATES)[state] ?? state, at, ...details),
  );
  return h("section", "card", h("header", "", title, h("div", "tools", ...buttons)), list);
}

/**
 * The consumers first. A stream that has only passed the event on to their queues has nothing to add.
 * @param {Session} session
 * @param {Trace[]} traces
 */
function shownTraces(session, traces) {
  const ofConsumers = traces.filter(({ stream }) => session.consumers.includes(stream));
  const ofStreams = traces.filter((trace) => !ofConsumers.includes(trace));
  return [...ofConsumers, ...ofStreams.filter((trace) => ofConsumers.length === 0 || !isHandedOver(session, trace))];
}

/** @param {[string, Child][]} pairs */
function definitions(pairs) {
  return h("dl", "", ...pairs.flatMap(([name, value]) => (value ? [h("dt", "", name), h("dd", "", value)] : [])));
}

/** @param {EventDetail} event */
function attributes(event) {
  const aggregate = `${event.aggregate_type}/${event.aggregate_id}`;
  return definitions([
    ["Event id", h("code", "", event.event_id)],
    ["Aggregate", event.aggregate_type && searchLink({ aggregate }, aggregate)],
    ["Written", time(event.written_at)],
    ["Sequence", event.aggregate_seq?.toString()],
    ["Destination", event.destination],
    ["Content type", event.content_type],
    ["Schema version", String(event.schema_version)],
  ]);
}

/** @param {unknown} all */
function headers(all) {
  if (typeof all !== "object" || all === null) return h("pre", "", String(all));
  /** @type {[string, Child][]} */
  const pairs = Object.entries(all).map(([name, value]) => [
    name,
    typeof value === "string" && value ? searchLink({ header: `${name}=${value}` }, value) : JSON.stringify(value),
  ]);
  return pairs.length ? definitions(pairs) : hint("the event has no headers of its own.");
}

/**
 * @param {Session} session
 * @param {EventDetail} event
 */
function payload(session, { payload: text, payload_base64, payload_bytes, payload_hidden }) {
  if (payload_bytes === null) return [hint("the event has no payload: it is a tombstone.")];
  const size = `${number(payload_bytes)} bytes`;
  if (payload_hidden && session.shows_payloads)
    return [hint(`too large to show (${size}). Use \`postbox events show\`.`)];
  if (payload_hidden) return [hint(`hidden (${size}). To show payloads, run \`postbox dashboard --payloads\`.`)];
  if (text === null) return [hint(`${size} of binary data, as base64.`), h("pre", "", payload_base64)];
  return [h("pre", "", indentJson(text))];
}

/**
 * @param {Page} page
 * @param {string} id URL-encoded.
 */
export function showEvent({ root, session, signal }, id) {
  const [title, problem, body] = [h("div", "", heading("Event")), h("div", ""), h("div", "columns")];
  update(root, title, problem, body);
  let isFinal = false;
  let wasOnlyQueued = false;
  async function load() {
    const event = await get(`events/${id}`).catch((error) => {
      if (wasOnlyQueued && asFailure(error).status === 404) return null;
      throw error;
    });
    if (signal.aborted) return;
    if (!event) {
      isFinal = true;
      const advice = "a worker has applied it, or the receiver has decoded it and stored it under the event's own id.";
      return update(body, h("div", "card", empty("The event has left the queue", advice)));
    }
    const names = event.streams.map((trace) => trace.stream);
    wasOnlyQueued = names.every((name) => session.consumers.includes(name));
    // A consumer has no timeline until the event arrives.
    const hasArrived = session.consumers.every((name) => names.includes(name));
    isFinal = hasArrived && event.streams.every(({ state }) => FINAL_STATES.includes(state));
    const content = [
      card("Attributes", attributes(event)),
      card("Headers", headers(event.headers)),
      card("Payload", ...payload(session, event)),
    ];
    update(title, heading(eventType(event.event_type)));
    update(
      body,
      h("div", "stack", ...shownTraces(session, event.streams).map((trace) => timeline(session, event, trace))),
      h("div", "stack", ...content),
    );
  }
  void poll(
    signal,
    load,
    (error) => update(problem, error && errorBox(error)),
    () => !isFinal,
  );
}
