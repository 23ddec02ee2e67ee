// The dead events, grouped by stream or consumer, and by error.

import { operationButton } from "./actions.js";
import { get, poll } from "./api.js";
import { badge, empty, errorBox, h, heading, hint, searchLink, update } from "./dom.js";
import { eventType, events, number, shortened, time } from "./format.js";

const TYPES_SHOWN_MAX = 5;
const GROUPS_SHOWN_MAX = 100;

/**
 * @param {Session} session
 * @param {DeadGroup} group
 */
function groupCard(session, group) {
  const { id, stream, error, stack, count, event_types, oldest_written_at, newest_written_at } = group;
  const selection = new URLSearchParams({ stream, state: "dead", group: id });
  const hidden = event_types.length - TYPES_SHOWN_MAX;
  const shown = event_types.slice(0, TYPES_SHOWN_MAX).map(eventType);
  const types = shown.join(", ") + (hidden > 0 ? ` and ${hidden} more` : "");
  const period = count > 1 ? [time(oldest_written_at), " to ", time(newest_written_at)] : [time(newest_written_at)];
  const origin = session.consumers.includes(stream) ? `consumer ${stream} · received` : `stream ${stream} · written`;
  const summary = h("p", "muted", `${types} · ${origin} `, ...period);
  const title = shortened(error) || "No error was stored";
  const tools = [
    searchLink(selection, `Show ${events(count)}`),
    operationButton(session, "retry", selection, { subject: title }),
    operationButton(session, "discard", selection, { subject: title }),
  ];
  const text = h("div", "", h("h2", { title: error }, title), summary);
  const frames = stack && h("pre", { tabIndex: 0, ariaLabel: "Stack of the newest event" }, stack);
  return h("section", "card group", badge("dead", number(count)), text, h("div", "tools", ...tools), frames);
}

/**
 * A button for each stream or consumer whose dead events no single group covers.
 * @param {Session} session
 * @param {DeadGroup[]} groups
 * @param {boolean} isTruncated
 */
function retryAllButtons(session, groups, isTruncated) {
  const names = [...new Set(groups.map((group) => group.stream))];
  const buttons = names.flatMap((stream) => {
    const own = groups.filter((group) => group.stream === stream);
    const isCovered = own.length === 1 && !isTruncated;
    const selection = new URLSearchParams({ stream, state: "dead" });
    return isCovered ? [] : operationButton(session, "retry", selection, { suffix: ` all of ${stream}` });
  });

  return buttons.length > 0 && h("div", "tools", ...buttons);
}

/** @param {Page} page */
export function showDeadLetters({ root, session, signal }) {
  const [problem, list] = [h("div", ""), h("div", "stack", h("p", "muted", "Loading…"))];
  update(root, heading("Dead letters"), problem, list);
  const cause = session.consumers.length ? "it fails permanently" : "its destination rejects it";
  async function load() {
    const { groups, is_truncated, errors } = await get("dead-letters");
    update(
      list,
      ...errors.map(errorBox),
      is_truncated && hint("only the newest dead events are grouped, and the buttons of a group leave out older ones."),
      retryAllButtons(session, groups, is_truncated),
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
