// Runs one handler call of a consumer for the test helpers. It fails here wherever it would fail in production.

import type { Events } from "../queue/protocol.js";
import { Lifetime } from "../session/lifetime.js";
import { rehearse } from "../session/rehearsal.js";
import type { Consumer } from "./consumer.js";
import { timeoutReason } from "./watchdog.js";

/** Runs the handler in a savepoint of the test's transaction, with the guards of a running worker. */
export async function tryGuarded<Tx>(consumer: Consumer<Tx>, tx: Tx, events: Events): Promise<void> {
  consumer.handlers.requirePool();

  const { onWarning } = consumer.settings;
  const lifetime = new Lifetime();
  lifetime.warnWith((message) => {
    onWarning(message, events[0]);
  });

  const rehearsal = consumer.store.rehearsal(tx);
  return rehearse(rehearsal, lifetime, (handle) => tryHandler(consumer, events, handle, lifetime));
}

/** Runs the middleware and the handler. `tx` is undefined unless the handler needs one. */
export async function tryHandler<Tx>(
  consumer: Consumer<Tx>,
  events: Events,
  tx?: Tx,
  lifetime?: Lifetime,
): Promise<void> {
  const { timeoutMs } = consumer.settings;
  const cancellation = new AbortController();
  if (timeoutMs === Infinity) return consumer.handlers.run(events, cancellation, tx, lifetime);

  const timedOut: PromiseWithResolvers<void> = Promise.withResolvers();
  const timer = setTimeout(() => {
    const reason = timeoutReason(timeoutMs);

    lifetime?.end();
    timedOut.reject(reason);
    cancellation.abort(reason);
  }, timeoutMs);

  try {
    await Promise.race([consumer.handlers.run(events, cancellation, tx, lifetime), timedOut.promise]);
  } finally {
    clearTimeout(timer);
  }
}
