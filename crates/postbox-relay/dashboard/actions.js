// The buttons and dialogs that change something. Retry, discard and replay show a count before they ask to confirm.

import { asFailure, get, poll, post } from "./api.js";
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
const GROUP_RETRY_EFFECT = "They are sent again. Fix the cause first.";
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
 * @returns {HTMLDialogElement}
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
  return dialog;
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
  const ofStream = verb === "retry" && selection.has("group") ? GROUP_RETRY_EFFECT : VERBS[verb].effect;
  const effect = (isConsumer && CONSUMER_EFFECTS[verb]) || ofStream;
  const filters = h("p", "chips", ...[...selection].map((filter) => h("code", "", filterText(session, filter))));
  const count = h("div", { role: "status" }, h("p", "muted", "Counting the matching events…"));
  const confirm = h("button", { className: verb === "discard" ? "danger" : "primary", disabled: true }, label);
  /** @type {{ expected: number, fingerprint?: string }} */
  let counted = { expected: 0 };
  async function preview() {
    confirm.disabled = true;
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
  }

  const counting = new AbortController();
  const content = [tenantLabel(session), subject && h("code", "wrap", subject), filters, count];
  const dialog = ask(`${label} events`, content, confirm, async (author) => {
    try {
      const { is_finished, changed } = await post(`operations/${verb}`, selection, { ...counted, ...author });
      counting.abort();
      if (!is_finished) return "The operation is still running. The Operations page shows its progress.";
      return changed ? `${done} ${events(changed)}` : "Nothing was changed: the events are in other states by now.";
    } catch (error) {
      // A new count shows what is left to retry or discard. It cannot show whether a replay has taken place.
      if (verb === "replay" && asFailure(error).status !== 409) counting.abort();
      throw error;
    }
  });
  dialog.addEventListener("close", () => counting.abort());

  // This counts again after a request has failed, and until the database answers.
  const report = (/** @type {Failure | null} */ error) => error && update(count, errorBox(error));
  void poll(counting.signal, preview, report, () => false);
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
  const subject = `${kind === "stream" ? "Stream" : "Consumer"} ${name}`;
  const onclick = () => {
    const confirm = h("button", "primary", `${label} ${kind}`);
    ask(`${label} ${kind} ${name}`, [tenantLabel(session), hint(effect)], confirm, async (author) => {
      // Repeating the request does no harm.
      const request = post(`streams/${encodeURIComponent(name)}/${verb}`, undefined, author);
      const { earlier_pause: earlier } = await request.finally(() => (confirm.disabled = false));

      if (!earlier) return `${subject} is ${verb}d`;
      return `${subject} was paused already by ${earlier.who}${earlier.why ? `: ${earlier.why}` : ""}`;
    });
  };
  return changeButton(session, { id: `pause-${name}`, onclick }, label);
}
