// Watches the running handlers of one lease, and tells when they must be cancelled.

import { PostboxError, TryLater } from "../core/errors.js";
import type { Lease } from "../queue/protocol.js";
import type { Run } from "./run.js";

/** How often the worker looks whether a long handler still has its transaction. */
const CHECK_INTERVAL_MS = 2_000;

export interface Watched {
  warn(message: string): void;
  cancel(reason: Error): void;
}

export function shutdownReason(): Error {
  return new TryLater(0, "the worker shut down before the handler returned");
}

/** Returns the function that ends the watch. */
export function watch<Tx>(run: Run<Tx>, lease: Lease, watched: Watched): () => void {
  const { timeoutMs, warnAfterMs } = run.settings;
  let isWatching = true;

  function warn(): void {
    watched.warn(`the handler is still running after ${warnAfterMs} ms`);
  }

  function timeOut(): void {
    watched.cancel(new PostboxError(`the handler exceeded its timeout of ${timeoutMs} ms`));
  }

  function shutDown(): void {
    watched.warn("the shutdown's deadline has passed, so the handler is cancelled");
    watched.cancel(shutdownReason());
  }

  async function check(): Promise<void> {
    // The dispatcher reports an outage.
    const isLost = await run.queue.isLost(lease).catch(() => false);
    if (!isWatching) return;

    if (isLost) watched.cancel(new PostboxError("the handler has lost its transaction"));
    else checking?.refresh();
  }

  const warning = setTimeout(warn, warnAfterMs);
  const timeout = timeoutMs < Infinity ? setTimeout(timeOut, timeoutMs) : undefined;
  const checking = lease.version === "guarded" ? setTimeout(() => void check(), CHECK_INTERVAL_MS) : undefined;
  run.cancellers.add(shutDown);

  return () => {
    isWatching = false;
    run.cancellers.delete(shutDown);
    for (const timer of [warning, timeout, checking]) clearTimeout(timer);
  };
}
