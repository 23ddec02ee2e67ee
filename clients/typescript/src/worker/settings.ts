// A worker's options, and their defaults.

import { hostname } from "node:os";
import { STATEMENT_TIMEOUT_MS, TIMER_MS_MAX } from "../core/deadline.js";
import type { Strictness } from "../core/strictness.js";
import type { RetryPolicy } from "../queue/declaration.js";
import { describe } from "../sql/failure.js";
import type { QueuedEvent } from "../sql/store.js";

/** The settings of a worker. */
export interface WorkerOptions {
  /**
   * Whether each run first stores the consumer in the database, with the event types that have a handler. The consumer
   * then ignores other types, unless there is a fallback. By default, the consumer must exist already.
   *
   * A type stays listed until `postbox consumers remove NAME --type TYPE` removes it. While no worker has a handler for
   * a listed type, its events wait, and step aside after five minutes. They return when a worker has a handler.
   */
  declare?: boolean | undefined;
  /** The consumer's retry policy. It needs `declare`. */
  retry?: RetryPolicy | undefined;
  /** How many handlers run at once. The default is 1. The pool needs a connection per transaction, and a spare one. */
  concurrency?: number | undefined;
  /**
   * How many events share a transaction, up to 10,000. The default is 1. A batch is faster, but its slowest event
   * delays the others. If it fails, its events run alone, and none has used an attempt.
   */
  batch?: number | undefined;
  /** The longest time between two looks at an empty queue, at least 10 ms. The default is 500. */
  pollIntervalMs?: number | undefined;
  /**
   * Whether a further connection waits for PostgreSQL's notifications. The default is true. Behind a pooler, the worker
   * only polls, unless `ownSession` is set.
   */
  listen?: boolean | undefined;
  /**
   * States that every connection has a server session of its own, so that the worker also listens behind a pooler in
   * session mode. Never set it for a pooler in transaction mode. The default is false.
   */
  ownSession?: boolean | undefined;
  /** The name that operators see. The default is `HOST:PID`. */
  name?: string | undefined;
  /** Cancels the handlers of a transaction after this time, which uses an attempt. By default there is no limit. */
  timeoutMs?: number | undefined;
  /** Warns about a handler that is still running after this time. The default is 60,000. */
  warnAfterMs?: number | undefined;
  /** Limits each of the worker's own statements, and its wait for a connection. The default is 30,000. */
  statementTimeoutMs?: number | undefined;
  /** How long a stopping worker waits before it cancels its handlers, which uses no attempt. By default, for ever. */
  shutdownTimeoutMs?: number | undefined;
  /**
   * Gets each error that the worker survives, with the event if its handler had started. The default writes to
   * `console.error`, and summarizes repeats. If this function throws, the worker ends with that error.
   */
  onError?: ((error: unknown, event?: QueuedEvent) => void) | undefined;
  /** Gets each warning, such as that about a slow handler. The default writes a line to `console.warn`. */
  onWarning?: ((message: string, event?: QueuedEvent) => void) | undefined;
}

export type Settings = { [Name in keyof WorkerOptions]-?: NonNullable<WorkerOptions[Name]> } & {
  consumer: string;
  strictness: Strictness;
  /** Whether `concurrency` is only an upper limit, which a small or shared pool lowers without a warning. */
  fitsPool: boolean;
  /** Whether the application has set `onError`. */
  hasErrorHook: boolean;
};

export function toSettings(consumer: string, options: WorkerOptions, strictness: Strictness): Settings {
  if (options.retry && !options.declare) {
    throw new TypeError("only a worker that declares its consumer can set `retry`; hint: add `declare: true`");
  }

  const prefix = `postbox: consumer ${consumer}:`;

  function logError(error: unknown, event?: QueuedEvent): void {
    // FailureLog writes an event's failure.
    if (!event) console.error(`${prefix} the worker keeps trying: ${describe(error)}`);
  }

  function logWarning(message: string, event?: QueuedEvent): void {
    console.warn(event ? `${prefix} event ${event.eventId}: ${message}` : `${prefix} ${message}`);
  }

  return {
    consumer,
    strictness,
    fitsPool: false,
    hasErrorHook: Boolean(options.onError),
    declare: options.declare ?? false,
    retry: options.retry ?? {},
    concurrency: inRange("concurrency", options.concurrency ?? 1, 1, 10_000),
    batch: inRange("batch", options.batch ?? 1, 1, 10_000),
    pollIntervalMs: inRange("pollIntervalMs", options.pollIntervalMs ?? 500, 10),
    listen: options.listen ?? true,
    ownSession: options.ownSession ?? false,
    name: options.name ?? `${hostname()}:${process.pid}`,
    timeoutMs: limit("timeoutMs", options.timeoutMs, 1),
    warnAfterMs: inRange("warnAfterMs", options.warnAfterMs ?? 60_000, 1),
    statementTimeoutMs: inRange("statementTimeoutMs", options.statementTimeoutMs ?? STATEMENT_TIMEOUT_MS, 1),
    shutdownTimeoutMs: limit("shutdownTimeoutMs", options.shutdownTimeoutMs, 0),
    onError: options.onError ?? logError,
    onWarning: options.onWarning ?? logWarning,
  };
}

function limit(name: string, ms: number | undefined, min: number): number {
  return ms === undefined ? Infinity : inRange(name, ms, min);
}

function inRange(name: string, value: number, min: number, max = TIMER_MS_MAX): number {
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw new RangeError(`${name} is ${value}, but must be an integer from ${min} to ${max}`);
}
