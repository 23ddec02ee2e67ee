// The log of admin operations, from the dashboard and from the command line.

import { get, poll } from "./api.js";
import { badge, empty, errorBox, h, heading, table, update } from "./dom.js";
import { number, shortened, streamLabel, time } from "./format.js";

const PAGE_ROWS = 100;

/** @param {Operation} operation */
function row({ at, verb, events, stream, selection, who, why }) {
  const count = ["pause", "resume", "seek"].includes(verb) ? "" : number(events);
  return [
    time(at),
    badge("", verb),
    count,
    stream,
    who,
    h("span", "wrap", why),
    h("code", "wrap", shortened(selection)),
  ];
}

/**
 * @param {number} offset
 * @param {boolean} hasMore
 */
function pageLinks(offset, hasMore) {
  const newer = offset > 0 && h("a", { href: `#/operations?offset=${Math.max(0, offset - PAGE_ROWS)}` }, "Newer");
  const older = hasMore && h("a", { href: `#/operations?offset=${offset + PAGE_ROWS}` }, "Older");

  return (newer || older) && h("footer", "tools", newer, older);
}

/** @param {Page} page */
export function showOperations({ root, parameters, session, signal }) {
  const offset = Number(parameters.get("offset"));
  const query = new URLSearchParams({ offset: String(offset), limit: String(PAGE_ROWS) });

  const [problem, list] = [h("div", ""), h("section", "card", h("p", "muted", "Loading…"))];
  update(root, heading("Operations"), problem, list);
  async function load() {
    const { operations, has_more, errors } = await get("operations", query);
    const columns = ["When", "Operation", "#Events", streamLabel(session), "Who", "Reason", "Selection"];
    const none = empty("No operations yet", "every retry, discard, replay, pause and resume is recorded here.");
    const rows = operations.length > 0 || offset > 0 ? table(columns, operations.map(row)) : none;
    update(list, ...errors.map(errorBox), rows, pageLinks(offset, has_more));
  }
  void poll(signal, load, (error) => update(problem, error && errorBox(error)));
}
