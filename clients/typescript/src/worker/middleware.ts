// Middleware around a worker's handlers.

import type { QueuedEvent } from "../sql/store.js";

/**
 * Wraps each handler call, inside its transaction. `next` runs the further middleware and the handler. If `next` fails,
 * the event fails too: middleware can replace that error, but cannot swallow it. Without a call of `next`, the event
 * counts as applied.
 */
export type Middleware<Tx> = (tx: Tx, event: QueuedEvent, next: () => Promise<void>) => PromiseLike<unknown>;

/** Like {@link Middleware}, but takes no transaction, so it also wraps the handlers that have none. */
export type EventMiddleware = (event: QueuedEvent, next: () => Promise<void>) => PromiseLike<unknown>;

/** Runs the chain from its first member, which is the outermost. */
export async function runChain<Tx>(
  chain: readonly Middleware<Tx>[],
  tx: Tx,
  event: QueuedEvent,
  handle: () => PromiseLike<unknown>,
): Promise<void> {
  const [outer, ...inner] = chain;
  if (!outer) {
    await handle();
    return;
  }

  let handling: Promise<void> | undefined;
  await outer(tx, event, () => {
    // A second run would repeat the writes of the first in the same transaction.
    if (handling) throw new TypeError("a middleware called next() twice; hint: throw TryLater to retry the event");

    handling = runChain(inner, tx, event, handle);
    handling.catch(() => undefined);
    return handling;
  });

  // Only a handler that has returned can complete its event, even if the middleware did not wait for it.
  await handling;
}
