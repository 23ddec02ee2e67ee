// The errors that users can catch.

/** The base class of postbox's errors. Other errors of the database or the driver pass unchanged. */
export class PostboxError extends Error {
  override name = "PostboxError";
  /** The SQLSTATE, such as `PB001`, if the error has one. The driver's error is in `cause`. */
  readonly code: string | undefined;

  constructor(message: string, options: { code?: string | undefined; cause?: unknown } = {}) {
    super(message, options);
    this.code = options.code;
  }
}

/** The call got a pool, or a connection outside a transaction. No SQL was run. */
export class NotInTransactionError extends PostboxError {
  override name = "NotInTransactionError";
}

/** A field, a header or the payload of an event is invalid. */
export class InvalidEventError extends PostboxError {
  override name = "InvalidEventError";
}

/** The payload exceeds the size limit, which is 983,616 bytes by default. */
export class PayloadTooLargeError extends PostboxError {
  override name = "PayloadTooLargeError";
}

/** Another event of the aggregate already has this sequence number, or a greater one. */
export class SequenceConflictError extends PostboxError {
  override name = "SequenceConflictError";
}

/** The inbox got an empty event id, or a sequence number that is out of range. */
export class InvalidIdError extends PostboxError {
  override name = "InvalidIdError";
}

/** A schema, table or function of postbox is missing. Run `postbox migrate`. */
export class NotInstalledError extends PostboxError {
  override name = "NotInstalledError";
}

/** A received message cannot be decoded, or does not fit its event type. */
export class BadMessageError extends PostboxError {
  override name = "BadMessageError";
}

/** A webhook's signature is missing, wrong or too old. */
export class BadSignatureError extends PostboxError {
  override name = "BadSignatureError";
}

/**
 * `runUntilEmpty` cannot apply the events that were committed before it began, for example because no relay runs. The
 * message names the cause, and has a hint.
 */
export class ObstacleError extends PostboxError {
  override name = "ObstacleError";
}

/**
 * Throw this in a handler to try the event again later without using an attempt. Only this event and its aggregate's
 * later events wait. To make all of the consumer's events wait, throw {@link PauseConsumer}.
 */
export class TryLater extends Error {
  override name = "TryLater";
  /** The delay in milliseconds. The worker limits it to 30 days. */
  readonly delayMs: number;

  constructor(delayMs: number, reason = "the handler asked to try later", options?: ErrorOptions) {
    super(reason, options);
    this.delayMs = checkDelay(delayMs);
  }
}

/**
 * Throw this in a handler if no event can succeed for a while, for example because a service is down or its quota is
 * used up. No worker of the consumer starts an event until the delay has passed, or until `postbox resume NAME`. The
 * event uses no attempt, and handlers that already run finish. Operators read the reason in `postbox status`.
 *
 * @example
 * if (response.status === 429) throw new PauseConsumer(60_000, "the mail service's quota is used up");
 */
export class PauseConsumer extends Error {
  override name = "PauseConsumer";
  /** The delay in milliseconds. The worker limits it to 30 days. */
  readonly delayMs: number;

  constructor(delayMs: number, reason = "a handler asked for a pause", options?: ErrorOptions) {
    super(reason, options);
    this.delayMs = checkDelay(delayMs);
  }
}

function checkDelay(delayMs: number): number {
  if (delayMs >= 0) return delayMs;
  throw new RangeError(`delayMs is ${delayMs}, but must be 0 or more`);
}

/**
 * Throw this in a handler if no retry can help. The transaction rolls back, and the event is dead at once.
 *
 * @example
 * if (data.total < 0n) throw new PermanentError("the total is negative");
 */
export class PermanentError extends Error {
  override name = "PermanentError";
}
