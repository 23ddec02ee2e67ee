// One event: its timeline in each stream, its attributes, headers and payload.

import { operationButton, verbsFor } from "./actions.js";
import { get, poll } from "./api.js";
import { badge, card, errorBox, h, heading, hint, searchLink, update } from "./dom.js";
import { indentJson, number, time } from "./format.js";

/** @type {Record<string, string>} */
const STATES = {
  pending: "Not sent yet",
  published: "Published",
  ignored: "Ignored by the routes",
  skipped: "Skipped: the stream began after this event",
  retry: "Waiting for the next attempt",
  waiting: "Waiting behind an earlier event of its aggregate",
  delayed: "Scheduled for later",
  dead: "Dead: it stays here until you retry or discard it",
  replay: "Queued for replay",
  discarded: "Discarded",
};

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
 * @param {Session} session
 * @param {EventDetail} event
 * @param {Trace} trace
 */
function timeline(
  session,
  { event_id, written_at, failures },
  { stream, state, published_at, relay, error, operator },
) {
  const own = failures.filter((failure) => failure.stream === stream);
  const steps = own.map((failure) => {
    const note = `Attempts used: ${failure.attempts}${failure.relay ? ` · relay ${failure.relay}` : ""}`;
    return step(failure.state, "Delivery failed", failure.at, h("pre", "", failure.error), h("p", "muted", note));
  });
  const details = [
    error && error !== own.at(-1)?.error && h("pre", "", error),
    published_at && relay && h("p", "muted", `Relay ${relay}`),
    operator && h("p", "muted", `Last operation: ${operator}`),
  ];
  const selection = new URLSearchParams({ id: event_id, stream, state });
  const buttons = verbsFor(state).map((verb) => operationButton(session, verb, selection));
  const title = h("h2", "", stream ? `Stream ${stream}` : "Delivery", badge(state));
  const list = h(
    "ol",
    "timeline",
    step("", "Written", written_at),
    ...steps,
    step(state, STATES[state] ?? state, published_at, ...details),
  );
  return h("section", "card", h("header", "", title, h("div", "tools", ...buttons)), list);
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
    ["Aggregate", searchLink({ aggregate }, aggregate)],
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
  if (payload_hidden) return [hint(`hidden (${size}). Set \`dashboard.payloads = true\` to show payloads.`)];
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
  async function load() {
    const event = await get(`events/${id}`);
    if (signal.aborted) return;
    isFinal = event.streams.every(({ state }) => ["published", "ignored", "skipped"].includes(state));
    const content = [
      card("Attributes", attributes(event)),
      card("Headers", headers(event.headers)),
      card("Payload", ...payload(session, event)),
    ];
    update(title, heading(event.event_type));
    update(
      body,
      h("div", "stack", ...event.streams.map((trace) => timeline(session, event, trace))),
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
