// The dead events, grouped by stream or consumer, and by error.

import { operationButton } from "./actions.js";
import { get, poll } from "./api.js";
import { badge, empty, errorBox, h, heading, hint, searchLink, update } from "./dom.js";
import { eventType, events, number, time } from "./format.js";

const TYPES_SHOWN_MAX = 5;
const GROUPS_SHOWN_MAX = 100;

/**
 * @param {Session} session
 * @param {DeadGroup} group
 */
function groupCard(session, { stream, error, count, event_types, oldest_written_at, newest_written_at }) {
  const selection = new URLSearchParams({ stream, state: "dead", error_pattern: error });
  const hidden = event_types.length - TYPES_SHOWN_MAX;
  const shown = event_types.slice(0, TYPES_SHOWN_MAX).map(eventType);
  const types = shown.join(", ") + (hidden > 0 ? ` and ${hidden} more` : "");
  const period = count > 1 ? [time(oldest_written_at), " to ", time(newest_written_at)] : [time(newest_written_at)];
  const origin = session.consumers.includes(stream) ? `consumer ${stream} · received` : `stream ${stream} · written`;
  const summary = h("p", "muted", `${types} · ${origin} `, ...period);
  // No filter selects exactly the events without an error text.
  const tools = error
    ? [
        searchLink(selection, `Show ${events(count)}`),
        operationButton(session, "retry", selection),
        operationButton(session, "discard", selection),
      ]
    : [searchLink({ stream, state: "dead" }, "Show all dead events")];
  const text = h("div", "", h("h2", "", error || "No error was stored"), summary);
  return h("section", "card group", badge("dead", number(count)), text, h("div", "tools", ...tools));
}

/** @param {Page} page */
export function showDeadLetters({ root, session, signal }) {
  const [problem, list] = [h("div", ""), h("div", "stack", h("p", "muted", "Loading…"))];
  update(root, heading("Dead letters"), problem, list);
  const cause = session.streams.length ? "its destination rejects it" : "it cannot be decoded";
  async function load() {
    const { groups, is_truncated, errors } = await get("dead-letters");
    update(
      list,
      ...errors.map(errorBox),
      is_truncated && hint("only the newest dead events are grouped. Retry and discard count all that match."),
      ...groups.slice(0, GROUPS_SHOWN_MAX).map((group) => groupCard(session, group)),
      groups.length > GROUPS_SHOWN_MAX &&
        searchLink(
          { state: "dead" },
          `${groups.length - GROUPS_SHOWN_MAX} smaller groups are not shown. Search all dead events`,
        ),
      groups.length + errors.length === 0 &&
        h("div", "card", empty("No dead events", `an event appears here when ${cause}, or after its last attempt.`)),
    );
  }
  void poll(signal, load, (error) => update(problem, error && errorBox(error)));
}
