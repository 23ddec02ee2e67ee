// A worker that is right without options. It only chooses settings and hears signals; `worker.ts` does the work.

import { Strictness } from "../core/strictness.js";
import type { RetryPolicy } from "../queue/declaration.js";
import type { Store } from "../sql/store.js";
import { type Settings, toSettings, type WorkerOptions } from "./settings.js";
import { runUntilSignal } from "./signals.js";
import { Worker } from "./worker.js";

/** Enough that one slow call does not hold up the other aggregates, and few enough for a pool of the default size. */
const CONCURRENCY = 8;
const TIMEOUT_MS = 60_000;
/** With the worker's five seconds of cleanup, this fits into the 30 seconds that Kubernetes grants. */
const SHUTDOWN_TIMEOUT_MS = 20_000;
/** With the default backoff, which doubles from 1 second to 5 minutes, this is about a day. */
const ATTEMPTS_MAX = 300;

/** The settings of a consumer. None is needed for safety. */
export interface ConsumerOptions extends Omit<WorkerOptions, "declare"> {
  /** How many handlers run at once. The default is 8, or the consumer's share of the pool if that is smaller. */
  concurrency?: number | undefined;
  /** Replaces single keys of the retry policy. By default, an event gets 300 attempts, which take about a day. */
  retry?: RetryPolicy | undefined;
  /** Cancels the handlers of a transaction after this time, which uses an attempt. The default is 60,000. */
  timeoutMs?: number | undefined;
  /** How long a stopping consumer waits before it cancels its handlers, which uses no attempt. The default is 20,000. */
  shutdownTimeoutMs?: number | undefined;
}

/**
 * Applies each event that it has a handler for once, and ignores the other event types. It refuses a write beside the
 * handler's transaction. Run it in any number of processes.
 *
 * @example
 * const billing = postbox.consumer("billing").on(OrderPlaced, async (tx, { data }) => {
 *   await tx.query("INSERT INTO invoices (order_id) VALUES ($1)", [data.id]);
 * });
 * await billing.run();
 * await pool.end();
 */
export class Consumer<Tx> extends Worker<Tx> {
  /** @internal */
  constructor(store: Store<Tx>, name: string, options: ConsumerOptions) {
    super(store, toConsumerSettings(name, options));
  }

  /**
   * Applies events until SIGTERM or SIGINT, and then lets the running handlers finish. It waits out a database outage.
   *
   * If nothing else listens for that signal and the program still runs five seconds after this call has returned, the
   * signal ends the program, as it would have without the consumer.
   *
   * @param options.signal Stops the consumer in place of the process's signals, which it then leaves alone.
   * @throws If the queue or a privilege is missing, or if the retry policy is invalid.
   */
  override run(options: { signal?: AbortSignal | undefined } = {}): Promise<void> {
    return options.signal ? super.run(options) : runUntilSignal((signal) => super.run({ signal }));
  }

  /**
   * Applies events until none is due, for tests and cron jobs. It leaves those that wait for a later retry, and treats
   * signals as {@link run} does.
   *
   * @throws As `run` does, and after a database outage of `statementTimeoutMs`.
   */
  override runUntilEmpty(options: { signal?: AbortSignal | undefined } = {}): Promise<void> {
    return options.signal ? super.runUntilEmpty(options) : runUntilSignal((signal) => super.runUntilEmpty({ signal }));
  }
}

function toConsumerSettings(name: string, options: ConsumerOptions): Settings {
  const withDefaults = {
    ...options,
    declare: true,
    retry: { ...options.retry, attemptsMax: options.retry?.attemptsMax ?? ATTEMPTS_MAX },
    concurrency: options.concurrency ?? CONCURRENCY,
    timeoutMs: options.timeoutMs ?? TIMEOUT_MS,
    shutdownTimeoutMs: options.shutdownTimeoutMs ?? SHUTDOWN_TIMEOUT_MS,
  };

  const settings = toSettings(name, withDefaults, new Strictness(true));
  return { ...settings, fitsPool: options.concurrency === undefined };
}
