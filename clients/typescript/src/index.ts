// The package's root: everything that is the same for all drivers.

export { decodeMessage } from "./consumer/decode.js";
export type { MessageHeaders } from "./consumer/headers.js";
export { verifySignature } from "./consumer/signature.js";
export { cancellationSignal, correlationId, outsideTransaction, withCorrelationId } from "./core/context.js";
export {
  BadMessageError,
  BadSignatureError,
  InvalidEventError,
  InvalidIdError,
  NotInstalledError,
  NotInTransactionError,
  ObstacleError,
  PauseConsumer,
  PayloadTooLargeError,
  PermanentError,
  PostboxError,
  SequenceConflictError,
  TryLater,
} from "./core/errors.js";
export { defineEvent } from "./core/event.js";
export type { EventDefinition, EventOptions, Message, OutgoingEvent, TypedEvent, UntypedEvent } from "./core/event.js";
export { parseJson } from "./core/json.js";
export type { Schedule } from "./core/schedule.js";
export type { IdempotencyOptions } from "./http/idempotency.js";
export type { Postbox, PostboxOptions, PostgresPostbox } from "./postbox.js";
export type { RetryPolicy } from "./queue/declaration.js";
export type { InOrder, Position, QueuedEvent } from "./sql/store.js";
export type { Consumer, Handler } from "./worker/consumer.js";
export type { BatchEvent } from "./worker/list.js";
export type { EventMiddleware, Middleware } from "./worker/middleware.js";
export type { ConsumerOptions } from "./worker/settings.js";
