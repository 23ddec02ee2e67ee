// The event search. Its filters are the page's URL parameters, which are also those of the API.

import { operationButton, verbsFor } from "./actions.js";
import { get, poll } from "./api.js";
import { badge, empty, errorBox, field, h, heading, hint, searchLink, update } from "./dom.js";
import { eventTable, groupByEvent } from "./event-table.js";
import { filterText, streamLabel } from "./format.js";
import { tenantOf } from "./tenant.js";

const STREAM_STATES = ["pending", "published", "retry", "waiting", "delayed", "dead", "replay", "discarded", "skipped"];
const CONSUMER_STATES = ["pending", "retry", "waiting", "early", "dead", "discarded"];
const CORRELATION = "correlation_id=";
const LIMIT_MAX = "500";

/** The text fields, as parameter, label and example. */
const FIELDS = [
  ["header", "Correlation id or header", "abc-123, or tenant=acme"],
  ["type", "Event type", "order.*"],
  ["aggregate", "Aggregate", "order/42"],
  ["id", "Event id", ""],
  ["error", "Error contains", "422"],
  ["since", "Since", "2h"],
  ["until", "Until", "2026-12-17T09:00Z"],
];

/**
 * @param {URLSearchParams} parameters
 * @param {Session} session
 */
function filterForm(parameters, session) {
  // The form shows the first value of each of its parameters. Whatever else a link has set stays as a chip.
  const rest = [...parameters].filter(([name]) => name !== "limit");
  /** @param {string} name */
  const take = (name) => {
    const index = rest.findIndex(([key]) => key === name);
    return index < 0 ? "" : rest.splice(index, 1)[0][1];
  };
  const inputs = FIELDS.map(([name, label, placeholder]) => {
    const value = take(name).replace(new RegExp(`^${CORRELATION}(?=[^=]+$)`), "");
    return field(label, h("input", { name, value, placeholder, autocomplete: "off", spellcheck: false }), name);
  });
  const { streams, consumers } = session;
  const states = [...(streams.length ? STREAM_STATES : []), ...(consumers.length ? CONSUMER_STATES : [])];
  const choices = [
    { name: "state", label: "State", known: states },
    { name: "stream", label: streamLabel(session), known: [...consumers, ...streams] },
  ];
  const selects = choices.map(({ name, label, known }) => {
    const value = take(name);
    const options = [...new Set(["", ...known, value])].map(
      (each) => new Option(each || "Any", each, false, each === value),
    );
    return field(label, h("select", { name, onchange: () => form.requestSubmit() }, ...options));
  });
  const chips = rest.map(([name, value]) => {
    const without = [...parameters].filter(([key, text]) => key !== name || text !== value);
    return h("code", "", `${filterText(session, [name, value])} `, searchLink(new URLSearchParams(without), "remove"));
  });
  const buttons = h(
    "div",
    "tools",
    h("button", "primary", "Search"),
    parameters.size > 0 && h("a", { href: "#/events" }, "Clear"),
  );
  const [header, type, aggregate, ...others] = inputs;
  const form = h(
    "form",
    { className: "card filters", role: "search" },
    header,
    type,
    aggregate,
    ...selects,
    ...others,
    buttons,
  );
  if (chips.length) form.append(h("p", "chips", ...chips));
  form.onsubmit = (event) => {
    event.preventDefault();
    const filled = [...new FormData(form)]
      .map(([name, value]) => [name, String(value).trim()])
      .filter(([, value]) => value);
    const named = filled.map(([name, value]) => [
      name,
      name === "header" && !value.includes("=") ? CORRELATION + value : value,
    ]);
    const target = `#/events?${new URLSearchParams([...named, ...rest])}`;
    if (location.hash === target) dispatchEvent(new Event("changed"));
    location.hash = target;
  };
  return form;
}

/**
 * @param {Session} session
 * @param {URLSearchParams} selection
 * @param {boolean} hasOutbox
 */
function noEvents(session, selection, hasOutbox) {
  const isFiltered = selection.size > 0;
  const aggregate = selection.get("aggregate");
  if (aggregate && !aggregate.includes("/")) {
    return empty("No event matches", `give an aggregate's id with its type, as in \`order/${aggregate}\`.`);
  }
  if (!hasOutbox) {
    const advice = "applied events leave the queue. `postbox trace EVENT_ID` shows when one was applied.";
    return empty(isFiltered ? "No event matches" : "No events in the queue", advice);
  }
  const option = tenantOf(session) === null ? "" : " --tenant NAME";
  const ofHeaders = selection.has("header") ? "header values must match exactly, and " : "";
  return isFiltered
    ? empty("No event matches", `${ofHeaders}retention may have deleted older events.`)
    : empty("No events yet", `write one with \`postbox publish order 42 order.placed '{}'${option}\`.`);
}

/**
 * The buttons that apply an operation to all matches.
 * @param {Session} session
 * @param {URLSearchParams} selection
 * @param {Responses["events"]} found
 */
function bulkButtons(session, selection, { events, has_more, errors }) {
  // A retry gives up missing numbers only if the selection names the state.
  const selectsEarly = selection.getAll("state").some((states) => /early/i.test(states));
  const states = events.map((event) => event.state).filter((state) => state !== "early" || selectsEarly);
  const verbs = selection.size ? [...new Set(states.flatMap(verbsFor))] : [];
  // A discard includes timers only if the selection names their state.
  const ofDiscard = states.includes("delayed") && !selection.has("state") ? [["state", "dead,retry,delayed"]] : [];
  /** @param {URLSearchParams} chosen */
  const buttons = (chosen) =>
    verbs.map((verb) => {
      const complete = new URLSearchParams([...chosen, ...(verb === "discard" ? ofDiscard : [])]);
      return operationButton(session, verb, complete, { suffix: " all matching" });
    });
  if (selection.has("stream") || verbs.length === 0) return buttons(selection);
  if (session.consumers.length === 0) {
    const needsStream = (/** @type {number} */ n) => verbs[n] === "replay" && session.streams.length > 1;
    return buttons(selection).map((button, n) => (needsStream(n) ? hint("to replay, choose a stream.") : button));
  }
  // An operation changes one outbox or queue, so it names the stream or consumer that has all the matches.
  const isComplete = !has_more && errors.length === 0;
  const actionable = events.filter((event) => verbsFor(event.state).length > 0);
  const configured = [...session.streams, ...session.consumers];
  const [name, ...others] = new Set(isComplete ? actionable.map((event) => event.stream) : configured);
  if (name && others.length === 0) return buttons(new URLSearchParams([...selection, ["stream", name]]));
  return [hint(`to ${verbs.join(" or ")}, choose a ${streamLabel(session).toLowerCase()}.`)];
}

/** @param {Page} page */
export function showEvents({ root, parameters, session, signal }) {
  const selection = new URLSearchParams(parameters);
  selection.delete("limit");
  // A search can read the whole outbox, so only the unfiltered list starts live.
  let isLive = selection.size === 0;
  const [indicator, toggle] = [h("span", ""), h("button", { type: "button", id: "live" })];
  const showMode = () => {
    update(indicator, isLive ? badge("ok", "live") : badge("", "frozen"));
    update(toggle, isLive ? "Freeze" : "Go live");
  };
  toggle.onclick = () => {
    isLive = !isLive;
    showMode();
    if (isLive) dispatchEvent(new Event("changed"));
  };
  showMode();
  const [problem, results] = [h("div", ""), h("section", "card", h("p", "muted", "Searching…"))];
  const note =
    session.lists_only_stored_events &&
    hint("a change log source lists only the events that it has stored, such as failed ones.");
  update(root, heading("Events", indicator, toggle), filterForm(parameters, session), note, problem, results);

  const stream = selection.get("stream");
  const hasOutbox = stream ? !session.consumers.includes(stream) : session.streams.length > 0;
  const hasQueue = stream ? !hasOutbox : session.consumers.length > 0;
  let hasLoaded = false;
  async function load() {
    const wasLive = isLive;
    const found = await get("events", parameters);
    const { events, has_more, errors } = found;
    if (wasLive && !isLive && hasLoaded) return; // frozen while the request was under way
    hasLoaded = true;
    const buttons = bulkButtons(session, selection, found);
    const count = groupByEvent(events).length;
    const title = h("h2", "", `${has_more ? "Newest " : ""}${count} ${count === 1 ? "match" : "matches"}`);
    const more =
      parameters.get("limit") === LIMIT_MAX
        ? hint("set Until to see older events.")
        : searchLink(new URLSearchParams([...selection, ["limit", LIMIT_MAX]]), "Show more");
    const none = noEvents(session, selection, hasOutbox);
    const when = hasOutbox ? (hasQueue ? "Written or received" : "Written") : "Received";
    const list = [
      h("header", "", title, h("div", "tools", ...buttons)),
      eventTable(session, found, when),
      has_more && h("footer", "", more),
    ];
    update(results, ...errors.map(errorBox), ...(events.length ? list : [none]));
  }
  const report = (/** @type {Failure | null} */ error) => {
    update(problem, error && errorBox(error));
    results.hidden = !hasLoaded;
  };
  void poll(signal, load, report, () => isLive);
}
