// Describes a lease's failure for the database, which decides the outcome, and tells which errors end the worker.

import { PauseConsumer, PermanentError, PostboxError, TryLater } from "../core/errors.js";
import { isA, read, readText } from "../core/thrown.js";
import type { Ending } from "../queue/protocol.js";
import { conflictOf, describe, errno, framesOf, sqlstate } from "../sql/failure.js";
import { OwnerUnknownError } from "../sql/owner.js";

/** The longest delay that the queue accepts. */
const DELAY_MS_MAX = 30 * 86_400_000;
/** The queue stores no more of an error to which it adds a note. */
const REASON_CHARS_MAX = 3_700;
const FRAMES_CHARS_MAX = 2_700;
/** MySQL reports its limits on connections and prepared statements in class 42, although they pass. */
const LIMITS = new Set<unknown>([1203, 1226, 1461]);

export class UnhandledError extends PostboxError {}

export interface Failure {
  error: unknown;
  /** `ended` means that the handler has ended the transaction, so some of its writes may have stayed. */
  transaction: "not begun" | "rolled back" | "ended" | "none";
  /** The event whose handler has thrown the error, unless that handler takes a list. */
  eventId?: string | undefined;
}

export function endingOf(failure: Failure): Ending {
  const { error, transaction, eventId } = failure;
  const kind = kindOf(failure);
  const isDelayed = kind === "later" || kind === "pause";
  // In the other cases, a conflict among the causes must not lead to an immediate retry.
  const cause = transaction === "rolled back" && !isDelayed ? error : undefined;

  return {
    kind,
    code: (isDelayed ? eventId : (conflictOf(cause) ?? sqlstate(cause))) ?? "",
    number: errno(cause) ?? 0,
    reason: reasonOf(error, kind).replaceAll("\0", "\\0"),
    delayMs: delayOf(error) ?? 0,
  };
}

export function asksForPause(error: unknown): boolean {
  return isA(error, PauseConsumer) && delayOf(error) !== undefined;
}

/** A `TryLater` or a `PauseConsumer` without a valid delay is an ordinary failure. It would otherwise repeat for ever. */
function delayOf(error: unknown): number | undefined {
  const delayMs = isA(error, TryLater) || isA(error, PauseConsumer) ? read(error, "delayMs") : undefined;

  // The constructor also accepts a number in a string, such as the header Retry-After.
  const isNumeric = typeof delayMs === "number" || typeof delayMs === "string" || delayMs === null;
  return isNumeric && Number(delayMs) >= 0 ? Math.min(Number(delayMs), DELAY_MS_MAX) : undefined;
}

/** The text that the queue stores: the message, shortened to leave room for the innermost frames. */
function reasonOf(error: unknown, kind: Ending["kind"]): string {
  // Operators read a pause's reason in `postbox status`, so it has neither causes nor frames.
  if (kind === "pause") return (readText(error, "message") ?? describe(error)).slice(0, REASON_CHARS_MAX);

  const isRoutine = kind === "later" || kind === "unhandled" || kind === "not_begun";
  let frames = "";
  for (const frame of isRoutine ? [] : framesOf(error)) {
    if (frames.length + frame.length < FRAMES_CHARS_MAX) frames += `\n${frame}`;
  }

  const message = describe(error).slice(0, REASON_CHARS_MAX - frames.length);
  return message + frames;
}

function kindOf({ error, transaction }: Failure): Ending["kind"] {
  if (transaction === "not begun") return "not_begun";
  if (transaction === "ended") return "ended";
  if (asksForPause(error)) return "pause";
  if (delayOf(error) !== undefined) return "later";
  if (isA(error, PermanentError)) return "permanent";
  if (isA(error, UnhandledError)) return "unhandled";
  if (transaction === "none") return "external";
  return isOptimisticLock(error) ? "stale" : "error";
}

/** Only TypeORM has such an error. */
function isOptimisticLock(error: unknown): boolean {
  return isA(error, Error) && read(error, "name") === "OptimisticLockVersionMismatchError";
}

/**
 * Whether waiting cannot help after one of the worker's own statements has failed. Class 42 is a missing object or
 * privilege, 3F a missing schema, and 2D a connection that came from the pool inside a transaction. JavaScript's own
 * errors come from neither the database nor the network, except those of `fetch`, which have a cause.
 */
export function isFatal(error: unknown): boolean {
  if (error instanceof OwnerUnknownError) return true;
  if (error instanceof TypeError || error instanceof SyntaxError || error instanceof ReferenceError)
    return !error.cause;
  return /^(42|3F|2D|PB01[012])/.test(sqlstate(error) ?? "") && !LIMITS.has(errno(error));
}
