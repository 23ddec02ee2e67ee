// The log of admin operations, from the dashboard and from the command line.

import { get, poll } from "./api.js";
import { badge, empty, errorBox, h, heading, table, update } from "./dom.js";
import { number, shortened, streamLabel, time } from "./format.js";

/** @param {Operation} operation */
function row({ at, verb, events, stream, selection, who, why }) {
  const count = ["pause", "resume", "seek"].includes(verb) ? "" : number(events);
  return [time(at), badge("", verb), count, stream, who, h("span", "wrap", why), h("code", "wrap", shortened(selection))];
}

/** @param {Page} page */
export function showOperations({ root, session, signal }) {
  const [problem, list] = [h("div", ""), h("section", "card", h("p", "muted", "Loading…"))];
  update(root, heading("Operations"), problem, list);
  async function load() {
    const { operations, errors } = await get("operations");
    const columns = ["When", "Operation", "#Events", streamLabel(session), "Who", "Reason", "Selection"];
    const none = empty("No operations yet", "every retry, discard, replay, pause and resume is recorded here.");
    update(list, ...errors.map(errorBox), operations.length ? table(columns, operations.map(row)) : none);
  }
  void poll(signal, load, (error) => update(problem, error && errorBox(error)));
}
