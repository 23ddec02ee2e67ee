// What the dispatcher and the attempts of a running worker share: the phase, the log and the shutdown's timers.

import { AsyncLocalStorage } from "node:async_hooks";
import { PostboxError } from "../core/errors.js";
import { Queue } from "../queue/queue.js";
import { describeWithStack, refusesConnection } from "../sql/failure.js";
import type { QueuedEvent, Store } from "../sql/store.js";
import { FailureLog } from "./failure-log.js";
import type { Handlers } from "./handlers.js";
import { PoolShare } from "./pool-share.js";
import { batchOf, type Settings } from "./settings.js";
import { type Turns, turnsOf } from "./turns.js";
import { Watchdog } from "./watchdog.js";

/** The wait after an empty or failed call doubles from this. */
export const PAUSE_MS_MIN = 10;
/** The longest wait after the database has failed. */
export const RECONNECT_MS_MAX = 1_000;
/** The time to record the cancelled handlers' outcomes and to leave the queue. */
const CLEANUP_MS_MAX = 5_000;

export class Run<Tx> {
  readonly queue: Queue<Tx>;
  readonly watchdog: Watchdog;
  readonly failureLog: FailureLog;
  readonly stopping: PromiseWithResolvers<void> = Promise.withResolvers();
  /** Resolves when the worker must not wait for the database any longer. */
  readonly overdue: PromiseWithResolvers<void> = Promise.withResolvers();
  /** Calls a function in the context of every `AsyncLocalStorage` as it was when the run began. */
  readonly inStartContext: <T>(work: () => T) => T = AsyncLocalStorage.snapshot();
  phase: "working" | "stopping" | "cancelling" | "ended" = "working";
  /** The error with which the worker ends. */
  failure: { error: unknown } | undefined;
  /** The reason of the handler's pause that has ended a run until empty. */
  pauseReason: string | undefined;

  /** Handlers without a transaction hold no connection, so a worker that has only those needs no share. */
  readonly #share: PoolShare | undefined;
  #timer: NodeJS.Timeout | undefined;
  #hasWaitedForTurn = false;

  constructor(
    readonly store: Store<Tx>,
    readonly settings: Settings,
    readonly handlers: Handlers<Tx>,
  ) {
    this.queue = new Queue(store.protocol, { ...settings, batch: batchOf(settings, handlers.takesList) });
    this.watchdog = new Watchdog(settings);
    this.failureLog = new FailureLog(settings.consumer);
    this.#share = handlers.hasAnyWithTransaction ? new PoolShare(store, settings) : undefined;
  }

  /** How many handlers may run at once now. */
  get concurrency(): number {
    return this.#share?.concurrency ?? this.settings.concurrency;
  }

  get turns(): Turns {
    return turnsOf(this.store);
  }

  /** Makes do with the open connections if `error` is the server's refusal of a further one. */
  adaptTo(error: unknown): void {
    if (refusesConnection(error)) this.turns.shrink();
  }

  /** Returns what the turn must be given back to, or nothing if the worker stops first. */
  async takeTurn(): Promise<Turns | undefined> {
    const { turns } = this;
    if (turns.tryTake()) return turns;

    if (!this.#hasWaitedForTurn && !this.settings.fitsPool && !turns.isShrunk) {
      this.warn("handlers wait for the pool; hint: allow one connection more than the concurrency of all its workers");
    }
    this.#hasWaitedForTurn = true;

    return !this.isStopping && (await turns.wait(this)) ? turns : undefined;
  }

  get isStopping(): boolean {
    return this.phase !== "working";
  }

  readonly stop = (): void => {
    if (this.isStopping) return;

    this.phase = "stopping";
    this.stopping.resolve();
    if (this.#hasWaitedForTurn) this.turns.withdraw(this);

    const { shutdownTimeoutMs } = this.settings;
    if (shutdownTimeoutMs < Infinity) this.#timer = setTimeout(this.#cancel, shutdownTimeoutMs);
  };

  readonly #cancel = (): void => {
    this.phase = "cancelling";
    this.watchdog.shutDown();

    this.#timer = setTimeout(() => {
      this.warn("the database did not answer during the shutdown; the worker's leases will expire");
      this.overdue.resolve();
    }, CLEANUP_MS_MAX);
  };

  end(): void {
    this.phase = "ended";
    clearTimeout(this.#timer);
    this.#share?.leave();
    this.watchdog.close();
    this.queue.close();
    this.failureLog.flush();
  }

  /** Stops the worker. The error is logged too, because nobody may be waiting for a background task's result. */
  fail(error: unknown): void {
    if (this.failure || this.phase === "ended") return;

    this.failure = { error };
    console.error(`postbox: consumer ${this.settings.consumer}: the worker stops: ${describeWithStack(error)}`);
    this.stop();
  }

  report(error: unknown, event?: QueuedEvent): void {
    if (this.phase !== "ended") this.#notify(this.settings.onError, error, event);
  }

  /** Logs a message of the database as an error. */
  logError(message: string): void {
    if (this.settings.hasErrorHook) this.report(new PostboxError(message));
    else console.error(`postbox: consumer ${this.settings.consumer}: ${message}`);
  }

  warn(message: string, event?: QueuedEvent): void {
    this.#notify(this.settings.onWarning, message, event);
  }

  #notify<T>(callback: (subject: T, event?: QueuedEvent) => void, subject: T, event?: QueuedEvent): void {
    try {
      callback(subject, event);
    } catch (error) {
      this.fail(error);
    }
  }
}
