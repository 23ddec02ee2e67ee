// The buttons and dialogs that change something. Retry, discard and replay show a count before they ask to confirm.

import { asFailure, get, post } from "./api.js";
import { errorBox, field, h, hint, openDialog, toast, update } from "./dom.js";
import { events, filterText, number } from "./format.js";
import { tenantLabel } from "./tenant.js";

const VERBS = {
  retry: {
    label: "Retry",
    done: "Queued for another attempt:",
    effect: "They are sent again, with the other dead events of their aggregates. Fix the cause first.",
    states: ["dead", "retry", "discarded", "early"],
  },
  discard: {
    label: "Discard",
    done: "Discarded",
    effect: "They are not sent, and the events that wait behind them are released.",
    states: ["dead", "retry", "waiting", "delayed", "replay"],
  },
  replay: {
    label: "Replay",
    done: "Queued for replay:",
    effect: "They are sent once more with the same ids. A consumer without an inbox applies them twice.",
    states: ["published", "skipped"],
  },
};

/** @type {Partial<Record<Verb, string>>} */
const CONSUMER_EFFECTS = {
  retry: "Workers get them again, and undecodable messages are decoded again. Fix the cause first.",
  discard: "They are not applied, and the events that wait behind them are released.",
};
const EARLY_EFFECT =
  "The consumer gives up the missing `aggregate_seq` numbers before them. A missing event that arrives later is dead.";

const PAUSE_EFFECTS = {
  stream: {
    pause: "All relays stop sending within a few seconds. New events wait in the outbox.",
    resume: "The stream continues where it stopped, in order.",
  },
  consumer: {
    pause: "Its workers get no further events. New events wait in the queue until it is full.",
    resume: "Its workers continue where they stopped, in order.",
  },
};

/**
 * The operations that accept an event in this state. A consumer has none of the states that allow a replay.
 * @param {string} state
 */
export function verbsFor(state) {
  return /** @type {Verb[]} */ (Object.keys(VERBS)).filter((verb) => VERBS[verb].states.includes(state));
}

/**
 * @param {string} title
 * @param {Child[]} content
 * @param {HTMLButtonElement} confirm
 * @param {(author: { operator: string, reason: string }) => Promise<string>} submit Returns the message of success.
 */
function ask(title, content, confirm, submit) {
  const reason = h("input", { maxLength: 1000, autofocus: true });
  const operator = h("input", { maxLength: 100, value: localStorage.getItem("operator") ?? "" });
  const problem = h("div", "");
  const cancel = h("button", { type: "button", onclick: () => dialog.close() }, "Cancel");
  const fields = [field("Reason (optional)", reason), field("Your name (optional)", operator)];
  const form = h("form", "", ...content, ...fields, problem, h("div", "tools", cancel, confirm));
  const dialog = openDialog(title, form);
  form.onsubmit = async (event) => {
    event.preventDefault();
    confirm.disabled = true;
    localStorage.setItem("operator", operator.value);
    try {
      toast(await submit({ operator: operator.value, reason: reason.value }));
      dialog.close();
    } catch (error) {
      update(problem, errorBox(asFailure(error)));
    }
    dispatchEvent(new Event("changed"));
  };
}

/** @param {Record<string, number>} counts */
function byState(counts) {
  return Object.entries(counts)
    .map(([state, count]) => `${number(count)} ${state}`)
    .join(", ");
}

/**
 * @param {Session} session
 * @param {Verb} verb
 * @param {URLSearchParams} selection
 * @param {string} subject Says what the selection stands for, if its filters do not.
 */
function confirmOperation(session, verb, selection, subject) {
  const { label, done } = VERBS[verb];
  const isConsumer = session.consumers.includes(selection.get("stream") ?? "");
  const effect = (isConsumer && CONSUMER_EFFECTS[verb]) || VERBS[verb].effect;
  const filters = h("p", "chips", ...[...selection].map((filter) => h("code", "", filterText(session, filter))));
  const count = h("div", { role: "status" }, h("p", "muted", "Counting the matching events…"));
  const confirm = h("button", { className: verb === "discard" ? "danger" : "primary", disabled: true }, label);
  /** @type {{ expected: number, fingerprint?: string }} */
  let counted = { expected: 0 };
  async function preview() {
    try {
      const found = await get(`operations/${verb}`, selection);
      const { total, affected, unaffected, overtaken, fingerprint, notes = [] } = found;
      const others = byState(unaffected) && hint(`not affected: ${byState(unaffected)}.`);
      const summary = total ? `${events(total)} (${byState(affected)})` : `No matching event to ${verb}`;
      const early = affected.early ?? 0;
      update(count, h("p", "total", summary), total > early && hint(effect), early > 0 && hint(EARLY_EFFECT), others);
      count.append(...notes.map(hint));
      if (early > 0 || overtaken > 0) confirm.className = "danger";
      update(confirm, `${label} ${events(total)}`);
      counted = { expected: total, fingerprint };
      confirm.disabled = total === 0;
    } catch (error) {
      update(count, errorBox(asFailure(error)));
    }
  }
  const content = [tenantLabel(session), subject && h("code", "wrap", subject), filters, count];
  ask(`${label} events`, content, confirm, async (author) => {
    try {
      const { is_finished, changed } = await post(`operations/${verb}`, selection, { ...counted, ...author });
      if (!is_finished) return "The operation is still running. The Operations page shows its progress.";
      return changed ? `${done} ${events(changed)}` : "Nothing was changed: the events are in other states by now.";
    } catch (error) {
      // After any other error the outcome may be unknown, so the dialog does not offer to repeat the request.
      if (asFailure(error).status === 409) void preview();
      throw error;
    }
  });
  void preview();
}

/**
 * @param {Session} session
 * @param {Partial<HTMLButtonElement>} properties
 * @param {string} label
 */
function changeButton(session, properties, label) {
  const readOnly = !session.can_change && { disabled: true, title: "This token may only read" };
  return h("button", { type: "button", ...properties, ...readOnly }, label);
}

/**
 * @param {Session} session
 * @param {Verb} verb
 * @param {URLSearchParams} selection
 */
export function operationButton(session, verb, selection, { suffix = "", subject = "" } = {}) {
  const onclick = () => confirmOperation(session, verb, selection, subject);
  const className = verb === "retry" ? "primary" : "";
  return changeButton(session, { id: `${verb}?${selection}`, className, onclick }, VERBS[verb].label + suffix);
}

/**
 * @param {Session} session
 * @param {"stream" | "consumer"} kind
 * @param {string} name
 * @param {Pause | null} paused
 */
export function pauseButton(session, kind, name, paused) {
  const verb = paused ? "resume" : "pause";
  const label = paused ? "Resume" : "Pause";
  const effect = PAUSE_EFFECTS[kind][verb];
  const content = () => [tenantLabel(session), hint(effect)];
  const onclick = () =>
    ask(`${label} ${kind} ${name}`, content(), h("button", "primary", `${label} ${kind}`), async (author) => {
      await post(`streams/${encodeURIComponent(name)}/${verb}`, undefined, author);
      return `${kind === "stream" ? "Stream" : "Consumer"} ${name} is ${verb}d`;
    });
  return changeButton(session, { id: `pause-${name}`, onclick }, label);
}
