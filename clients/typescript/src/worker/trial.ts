// Runs one event through a worker for the test helpers. A consumer fails here wherever it would fail in production.

import { Deferred } from "../core/deferred.js";
import { Strictness } from "../core/strictness.js";
import { Lifetime } from "../session/lifetime.js";
import { rehearse } from "../session/rehearsal.js";
import type { QueuedEvent } from "../sql/store.js";
import { Consumer } from "./consumer.js";
import { timeoutReason } from "./watchdog.js";
import type { Worker } from "./worker.js";

const warningsOfWorkers = new WeakMap<object, Strictness>();

/** Runs the handler in a savepoint of the test's transaction, with the guards of a running worker. */
export function tryGuarded<Tx>(worker: Worker<Tx>, tx: Tx, event: QueuedEvent): Promise<void> {
  const { strictness, onWarning } = worker.settings;
  const lifetime = new Lifetime();
  lifetime.obey(strictness, (message) => {
    onWarning(message, event);
  });

  const rehearsal = worker.store.rehearsal(tx);
  const work = (handle: Tx): Promise<void> => tryHandler(worker, event, handle, lifetime);
  return rehearse(rehearsal, lifetime, work, { checksDeferred: worker instanceof Consumer });
}

/** Runs the middleware and the handler. `tx` is undefined unless the event needs one. */
export async function tryHandler<Tx>(
  worker: Worker<Tx>,
  event: QueuedEvent,
  tx?: Tx,
  lifetime?: Lifetime,
): Promise<void> {
  const { timeoutMs } = worker.settings;
  const cancellation = new AbortController();
  if (timeoutMs === Infinity) return worker.handlers.run(event, cancellation, tx, lifetime);

  const timedOut = new Deferred();
  const timer = setTimeout(() => {
    const reason = timeoutReason(timeoutMs);

    if (worker instanceof Consumer) {
      lifetime?.end();
      timedOut.reject(reason);
      cancellation.abort(reason);
    } else {
      const hint = "use a Consumer, from postbox.consumer(..), whose tests fail too";
      warnOfProduction(worker, `${reason.message}, so in production ${event.eventType} fails; hint: ${hint}`);
    }
  }, timeoutMs);

  try {
    await Promise.race([worker.handlers.run(event, cancellation, tx, lifetime), timedOut.promise]);
  } finally {
    clearTimeout(timer);
  }
}

/** Warns once about a type that the test relay skips, although the worker would fail on it. */
export function warnOfSkippedType<Tx>(worker: Worker<Tx>, eventType: string): void {
  if (worker.settings.declare) return;

  warnOfProduction(
    worker,
    `the test relay skips the event type ${JSON.stringify(eventType)}, which has no handler. In production such an ` +
      "event fails and blocks its aggregate, unless the consumer's types are declared elsewhere; " +
      "hint: use a Consumer, from postbox.consumer(..), which ignores the types that it has no handler for",
  );
}

/** Bypasses `onWarning`, because a test may fail on whatever that hook gets. */
function warnOfProduction<Tx>(worker: Worker<Tx>, message: string): void {
  const warnings = warningsOfWorkers.get(worker) ?? new Strictness();
  warningsOfWorkers.set(worker, warnings);

  warnings.warnOnce(`consumer ${worker.settings.consumer}: ${message}`);
}
