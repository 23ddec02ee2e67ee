// The worker's loop: takes a lease, applies its events in one transaction, and records a failure.

import { setTimeout as delay } from "node:timers/promises";
import { TryLater } from "../core/errors.js";
import { describe, isConflict, sqlstate } from "../sql/failure.js";
import type { Lease, QueuedEvent, Store } from "../sql/store.js";

/** An idle worker asks again after a time that doubles from this up to its poll interval. */
const IDLE_MS_MIN = 10;
/** The wait after the database has failed. */
const RECONNECT_DELAY_MS = 1_000;
/** The wait after a failure that is not the event's fault. */
const CONFLICT_DELAY_MS = 20;
/** The longest delay that the queue accepts. */
const DELAY_MS_MAX = 30 * 86_400_000;
/** The queue stores no more of an error. */
const ERROR_CHARS_MAX = 4_000;

export interface Settings<Tx> {
  store: Store<Tx>;
  consumer: string;
  concurrency: number;
  batch: number;
  pollIntervalMs: number;
  listen: boolean;
  handle: (tx: Tx, event: QueuedEvent) => Promise<void>;
  report: (error: unknown, event?: QueuedEvent) => void;
}

/** One run of a worker. */
export class Loop<Tx> {
  readonly #settings: Settings<Tx>;
  /** Each of these ends the wait of one idle task. */
  readonly #sleepers = new Set<AbortController>();
  /** Counts notifications, so that a task does not sleep through one that came during its `take`. */
  #wakes = 0;
  #isStopping = false;

  constructor(settings: Settings<Tx>) {
    this.#settings = settings;
  }

  async run(signal: AbortSignal | undefined): Promise<void> {
    if (signal?.aborted) return;
    const { store, consumer, concurrency, listen } = this.#settings;
    const ended = new AbortController();
    const watching = store.watch(consumer, listen ? this.#wake : undefined, ended.signal);
    signal?.addEventListener("abort", this.#stop);
    const tasks = Array.from({ length: concurrency }, () => this.#work().finally(this.#stop));
    await Promise.allSettled(tasks);
    signal?.removeEventListener("abort", this.#stop);
    ended.abort();
    await Promise.all([...tasks, watching]);
  }

  readonly #wake = (): void => {
    this.#wakes += 1;
    for (const sleeper of this.#sleepers) sleeper.abort();
  };

  readonly #stop = (): void => {
    this.#isStopping = true;
    this.#wake();
  };

  async #work(): Promise<void> {
    const { store, consumer, batch, pollIntervalMs, report } = this.#settings;
    let idleMs = IDLE_MS_MIN;
    while (!this.#isStopping) {
      const wakes = this.#wakes;
      let lease: Lease | undefined;
      let pauseMs = idleMs;
      try {
        lease = await store.take(consumer, batch);
      } catch (error) {
        if (isFatal(error)) throw error;
        report(error);
        pauseMs = RECONNECT_DELAY_MS;
      }
      if (lease) await this.#settle(lease);
      else if (wakes === this.#wakes) await this.#sleep(pauseMs);
      idleMs = lease ? IDLE_MS_MIN : Math.min(idleMs * 2, pollIntervalMs);
    }
  }

  async #sleep(ms: number): Promise<void> {
    const sleeper = new AbortController();
    this.#sleepers.add(sleeper);
    await delay(ms, undefined, { signal: sleeper.signal }).catch(() => undefined);
    this.#sleepers.delete(sleeper);
  }

  /** Applies a lease's events, or records why that failed. */
  async #settle(lease: Lease): Promise<void> {
    const { store, handle, report } = this.#settings;
    const progress: { event?: QueuedEvent; errors: unknown[] } = { errors: [] };
    try {
      await store.transaction(async (tx) => {
        try {
          await store.complete(tx, lease.id);
          for (const event of lease.events) {
            progress.event = event;
            await handle(tx, event);
          }
        } catch (error) {
          // If the rollback fails too, some ORMs throw its error instead.
          progress.errors.push(error);
          throw error;
        }
      });
      return;
    } catch (error) {
      progress.errors.push(error);
    }

    const { event } = progress;
    const [error] = progress.errors;
    const text = describe(error).slice(0, ERROR_CHARS_MAX).replaceAll("\0", "\\0");
    const isExpected = error instanceof TryLater || isConflict(error);
    const delayMs = error instanceof TryLater ? Math.min(error.delayMs, DELAY_MS_MAX) : CONFLICT_DELAY_MS;
    // If this fails too, the lease expires.
    await (event && !isExpected ? store.fail(lease.id, text) : store.defer(lease.id, delayMs / 1000, text)).catch(
      report,
    );
    // PB009 is a lease that has expired, which the next `take` repairs.
    if (!event && isFatal(error) && sqlstate(error) !== "PB009") throw error;
    if (!isExpected) report(error, event);
  }
}

/** Class 42 is a missing object or privilege, 3F a missing schema, and PB postbox's own. */
function isFatal(error: unknown): boolean {
  return /^(42|3F|PB)/.test(sqlstate(error) ?? "");
}
