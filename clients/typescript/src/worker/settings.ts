// A consumer's options, and their defaults.

import { hostname } from "node:os";
import { STATEMENT_TIMEOUT_MS, TIMER_MS_MAX } from "../core/deadline.js";
import type { RetryPolicy } from "../queue/declaration.js";
import { describe } from "../sql/failure.js";
import type { QueuedEvent } from "../sql/store.js";

/** Enough that one slow call does not hold up the other aggregates, and few enough for a pool of the default size. */
const CONCURRENCY = 8;
/** Enough to spread a lease's cost over many events, and few enough for one statement or one request. */
const LIST_BATCH = 100;
const TIMEOUT_MS = 60_000;
/** With the worker's five seconds of cleanup, this fits into the 30 seconds that Kubernetes grants. */
const SHUTDOWN_TIMEOUT_MS = 20_000;

/** The settings of a consumer. None is needed for safety. */
export interface ConsumerOptions {
  /** Replaces single values of the stored retry policy. By default, an event gets 300 attempts, which take about a day. */
  retry?: RetryPolicy | undefined;
  /**
   * The most events per second, minute or hour that all workers of the consumer start together, such as `"14/s"`,
   * `"3000/m"` or `"500/h"`. A retry counts like any other call. The database validates the value when a run starts.
   */
  rate?: string | undefined;
  /**
   * The default, `"arrival"`, applies each aggregate's events in order. With `"none"`, no event waits for another one,
   * not even for a failed or dead event. Use it for mail, and for other handlers whose events are independent.
   */
  order?: "arrival" | "none" | undefined;
  /**
   * How many handlers run at once. The default is 8, or the consumer's share of the pool if that is smaller. The pool
   * needs a connection per transaction, and a spare one.
   */
  concurrency?: number | undefined;
  /**
   * How many events share a transaction, up to 10,000. The default is 1. A batch is faster, but its slowest event
   * delays the others. If it fails, its events run alone, and none has used an attempt. For a handler that takes a
   * list, this is the list's greatest length, and the default is 100.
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
  /**
   * Cancels the handlers of a transaction after this time, which uses an attempt. The default is 60,000, and `Infinity`
   * means no limit.
   */
  timeoutMs?: number | undefined;
  /** Warns about a handler that is still running after this time. The default is 60,000. */
  warnAfterMs?: number | undefined;
  /** Limits each of the worker's own statements, and its wait for a connection. The default is 30,000. */
  statementTimeoutMs?: number | undefined;
  /**
   * How long a stopping worker waits before it cancels its handlers, which uses no attempt. The default is 20,000, and
   * `Infinity` means no limit.
   */
  shutdownTimeoutMs?: number | undefined;
  /**
   * Gets each error that the worker survives, with the event, or a list's first event, if its handler had started. The
   * default passes a handler's error to `console.error`, and summarizes repeats. If this function throws, the worker ends
   * with that error.
   */
  onError?: ((error: unknown, event?: QueuedEvent) => void) | undefined;
  /** Gets each warning, such as that about a slow handler. The default writes a line to `console.warn`. */
  onWarning?: ((message: string, event?: QueuedEvent) => void) | undefined;
}

export type Settings = {
  [Name in Exclude<keyof ConsumerOptions, "rate" | "order" | "batch">]: NonNullable<ConsumerOptions[Name]>;
} & {
  consumer: string;
  rate: string | undefined;
  order: string | undefined;
  /** The default depends on the handler, so read this through `batchOf`. */
  batch: number | undefined;
  /** Whether `concurrency` is only an upper limit, which a small or shared pool lowers without a warning. */
  fitsPool: boolean;
  /** Whether the application has set `onError`. */
  hasErrorHook: boolean;
};

export function toSettings(consumer: string, options: ConsumerOptions): Settings {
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
    fitsPool: options.concurrency === undefined,
    hasErrorHook: Boolean(options.onError),
    retry: { ...options.retry },
    rate: options.rate,
    order: options.order,
    concurrency: inRange("concurrency", options.concurrency ?? CONCURRENCY, 1, 10_000),
    batch: options.batch == null ? undefined : inRange("batch", options.batch, 1, 10_000),
    pollIntervalMs: inRange("pollIntervalMs", options.pollIntervalMs ?? 500, 10),
    listen: options.listen ?? true,
    ownSession: options.ownSession ?? false,
    name: options.name ?? `${hostname()}:${process.pid}`,
    timeoutMs: limit("timeoutMs", options.timeoutMs ?? TIMEOUT_MS, 1),
    warnAfterMs: inRange("warnAfterMs", options.warnAfterMs ?? 60_000, 1),
    statementTimeoutMs: inRange("statementTimeoutMs", options.statementTimeoutMs ?? STATEMENT_TIMEOUT_MS, 1),
    shutdownTimeoutMs: limit("shutdownTimeoutMs", options.shutdownTimeoutMs ?? SHUTDOWN_TIMEOUT_MS, 0),
    onError: options.onError ?? logError,
    onWarning: options.onWarning ?? logWarning,
  };
}

export function batchOf({ batch }: Settings, takesList: boolean): number {
  return batch ?? (takesList ? LIST_BATCH : 1);
}

function limit(name: string, ms: number, min: number): number {
  if (ms === Infinity || isInRange(ms, min, TIMER_MS_MAX)) return ms;
  throw new RangeError(
    `${name} is ${ms}, but must be an integer from ${min} to ${TIMER_MS_MAX}, or Infinity for no limit`,
  );
}

function inRange(name: string, value: number, min: number, max = TIMER_MS_MAX): number {
  if (isInRange(value, min, max)) return value;
  throw new RangeError(`${name} is ${value}, but must be an integer from ${min} to ${max}`);
}

function isInRange(value: number, min: number, max: number): boolean {
  return Number.isInteger(value) && value >= min && value <= max;
}
