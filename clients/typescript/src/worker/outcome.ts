// Decides what an error means for its lease and for the worker.

import { PermanentError, PostboxError, TryLater } from "../core/errors.js";
import type { Ending } from "../queue/protocol.js";
import { describe, errno, isConflict, rollsBack, sqlstate } from "../sql/failure.js";

/** The wait after a failure that is not the event's fault. */
const CONFLICT_DELAY_MS = 20;
/** The longest delay that the queue accepts. */
const DELAY_MS_MAX = 30 * 86_400_000;
/** The queue stores no more of an error. */
const REASON_CHARS_MAX = 4_000;
/** MySQL reports its limits on connections and prepared statements in class 42, although they pass. */
const LIMITS = new Set<unknown>([1203, 1226, 1461]);

export class UnhandledError extends PostboxError {}

export interface Failure {
  error: unknown;
  /** `ended` means that the handler has ended the transaction, so some of its writes may have stayed. */
  transaction: "not begun" | "rolled back" | "ended";
}

export function endingOf({ error, transaction }: Failure): Ending {
  const reason = describe(error).slice(0, REASON_CHARS_MAX).replaceAll("\0", "\\0");
  const ending = (outcome: Ending["outcome"], delayMs = 0): Ending => ({ outcome, reason, delayMs });

  if (transaction === "not begun") return ending("deferred", CONFLICT_DELAY_MS);
  if (transaction === "ended") return ending("ended");
  if (error instanceof TryLater) return ending("deferred", Math.min(error.delayMs, DELAY_MS_MAX));
  if (isConflict(error) || rollsBack(error) || isOptimisticLock(error)) return ending("deferred", CONFLICT_DELAY_MS);
  if (error instanceof PermanentError) return ending("dead");
  return ending(error instanceof UnhandledError ? "unhandled" : "failed");
}

/** Only TypeORM has such an error. */
function isOptimisticLock(error: unknown): boolean {
  return error instanceof Error && error.name === "OptimisticLockVersionMismatchError";
}

/**
 * Whether waiting cannot help after one of the worker's own statements has failed. Class 42 is a missing object or
 * privilege, 3F a missing schema, and 2D a connection that came from the pool inside a transaction. JavaScript's own
 * errors come from neither the database nor the network, except those of `fetch`, which have a cause.
 */
export function isFatal(error: unknown): boolean {
  if (error instanceof TypeError || error instanceof SyntaxError || error instanceof ReferenceError)
    return !error.cause;
  return /^(42|3F|2D|PB01[012])/.test(sqlstate(error) ?? "") && !LIMITS.has(errno(error));
}
