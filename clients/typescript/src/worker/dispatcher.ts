// Takes leases for all of a worker's slots, starts their attempts, and sends the heartbeats.

import { DeadlineError } from "../core/deadline.js";
import { ObstacleError } from "../core/errors.js";
import type { Declaration } from "../queue/declaration.js";
import type { Lease, Reply, Warning } from "../queue/protocol.js";
import { MigrationNeededError } from "../queue/queue.js";
import { describe, sqlstate } from "../sql/failure.js";
import { Attempt } from "./attempt.js";
import { Held, type Settled } from "./held.js";
import { type Failure, isFatal } from "./outcome.js";
import { PAUSE_MS_MIN, RECONNECT_MS_MAX, type Run } from "./run.js";

const HEARTBEAT_MS = 1_000;
/** A stopping worker tries for this long to report its last completions. */
const LAST_TRIES_MS = 4_000;
/** The limit of `dispatch_leases`. */
const LEASES_MAX = 10_000;
/** How often a worker on MySQL looks for frozen workers. */
const FROZEN_INTERVAL_MS = 3_000;
/** How often a worker repeats that it waits for the queue's migration. */
const WAIT_LOG_INTERVAL_MS = 60_000;

export type Until = "stopped" | "empty";

export class Dispatcher<Tx> {
  readonly #run: Run<Tx>;
  readonly #until: Until;
  readonly #held: Held;
  readonly #declaration: Declaration;
  #isDeclared = false;
  /** When the worker last logged that it waits for the queue's migration, as long as it waits. */
  #waitLoggedAt: number | undefined;
  #answeredAt = performance.now();
  /** When the worker last looked for frozen workers. */
  #sweptAt = -Infinity;
  /** Whether the database may count leases as this worker's that it has dropped, or whose reply was lost. */
  #mustReturn = false;
  /** Since when every attempt has failed to begin its transaction. */
  #stalledAt: number | undefined;
  /** Since when every call has failed. */
  #failedAt: number | undefined;
  /** The code and the subject of each warning in the database's previous list. */
  #warned = new Set<string>();
  #isListening = false;
  /** The wait that the reply in this step has named, if the worker may follow it. A commit does not end that wait. */
  #quietMs: number | undefined;
  #isWoken = false;
  #endSleep: (() => void) | undefined;

  constructor(run: Run<Tx>, until: Until, declaration: Declaration) {
    this.#run = run;
    this.#until = until;
    this.#declaration = declaration;
    this.#held = new Held(() => run.concurrency);
    void run.stopping.promise.then(this.#wake);
  }

  readonly #wake = (): void => {
    this.#isWoken = true;
    this.#endSleep?.();
  };

  /** An older queue also sends notifications, but a worker that waits for the migration cannot take their events. */
  readonly notify = (): void => {
    if (!this.#awaitsMigration) this.#wake();
  };

  /** A change wakes the dispatcher, because a notification may have been missed. */
  readonly setListening = (isListening: boolean): void => {
    if (this.#isListening !== isListening) this.#wake();
    this.#isListening = isListening;
  };

  /** Returns once the worker is stopping and holds no lease. */
  async work(): Promise<void> {
    let pauseMs = PAUSE_MS_MIN;

    while (this.#hasWork()) {
      this.#run.failureLog.tick(performance.now());

      try {
        const hasLeases = await this.#step();
        pauseMs = Math.min(this.#quietMs ?? (hasLeases ? PAUSE_MS_MIN : pauseMs * 2), this.#idleMsMax());
      } catch (error) {
        this.#mustReturn = true;
        this.#failedAt ??= performance.now();
        this.#report(error);
        pauseMs = this.#awaitsMigration ? RECONNECT_MS_MAX : Math.min(pauseMs * 2, RECONNECT_MS_MAX);
      }

      if (!this.#isWoken) await this.#sleep(pauseMs);
      if (this.#isWoken) pauseMs = PAUSE_MS_MIN;
      this.#isWoken = false;
    }

    if (this.#run.phase !== "ended" && !this.#awaitsMigration) await this.#leave();
  }

  get #awaitsMigration(): boolean {
    return this.#waitLoggedAt !== undefined;
  }

  #hasWork(): boolean {
    if (this.#run.phase === "ended") return false;
    if (!this.#run.isStopping || this.#held.size > 0) return true;

    const now = performance.now();
    return this.#held.done.size > 0 && now - (this.#failedAt ?? now) < LAST_TRIES_MS;
  }

  async #leave(): Promise<void> {
    const run = this.#run;
    const held = this.#held.ages(performance.now());

    for (const { id, events } of this.#held.done.values()) {
      held[id] = 0;
      run.warn("could not record that the handler has succeeded, so it will run again", events[0]);
    }

    await run.queue.leave(held).catch((error: unknown) => {
      if (!run.failure) run.warn(`could not leave the queue, so the worker's leases will expire: ${describe(error)}`);
    });
  }

  #idleMsMax(): number {
    const dueAt = Math.min(this.#answeredAt + HEARTBEAT_MS, this.#held.dropAt);
    return Math.max(Math.min(Math.ceil(dueAt - performance.now()), this.#run.settings.pollIntervalMs), PAUSE_MS_MIN);
  }

  #sleep(ms: number): Promise<void> {
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, ms);
      this.#endSleep = () => {
        clearTimeout(timer);
        resolve();
      };
    });
  }

  /** Calls the database if there is a reason to, and returns whether that gave any lease. */
  async #step(): Promise<boolean> {
    const run = this.#run;
    const now = performance.now();
    this.#quietMs = undefined;
    if (this.#held.dropWaiting(run.isStopping, now)) this.#mustReturn = true;

    const mayTake = !this.#mustReturn && !run.isStopping;
    const wanted = mayTake ? Math.min(this.#held.wanted(now), LEASES_MAX) : 0;
    const isDue = this.#mustReturn || this.#held.mustReport || now - this.#answeredAt >= HEARTBEAT_MS;
    if (wanted === 0 && !isDue) return false;

    const isIdle = mayTake && this.#held.size === 0;
    const { generation } = this.#held;
    const reply = await this.#dispatch(wanted, isIdle && this.#until === "empty");
    this.#answeredAt = performance.now();
    this.#failedAt = undefined;
    this.#mustReturn = false;
    if (this.#isListening && this.#until === "stopped" && !run.isStopping) this.#quietMs = reply.waitMs;

    if (reply.paused !== undefined) this.#held.withdraw();
    this.#held.add(reply.leases, generation, this.#answeredAt);
    this.#fillSlots();

    if (reply.isDrained) this.#endDrained(reply);
    return reply.leases.length > 0;
  }

  #endDrained({ paused, obstacle }: Reply): void {
    if (obstacle !== undefined) this.#run.fail(new ObstacleError(obstacle));

    this.#run.pauseReason = paused;
    this.#run.stop();
  }

  async #dispatch(max: number, untilEmpty: boolean): Promise<Reply> {
    const { queue, watchdog } = this.#run;
    if (!this.#isDeclared) {
      await queue.declare(this.#declaration);
      this.#isDeclared = true;
      this.#waitLoggedAt = undefined;
    }

    if (performance.now() - this.#sweptAt >= FROZEN_INTERVAL_MS) {
      this.#sweptAt = performance.now();
      await queue.endFrozen();
    }

    const now = performance.now();
    const done = [...this.#held.done.keys()];
    const { concurrency } = this.#run;
    const report = { concurrency, held: this.#held.ages(now), max, done, untilEmpty, ...watchdog.due(now) };
    const reply = await queue.dispatch(report);

    for (const id of done) this.#held.done.delete(id);
    watchdog.accept(reply, now);
    if (reply.warnings) this.#logNewWarnings(reply.warnings);
    return reply;
  }

  #logNewWarnings(warnings: readonly Warning[]): void {
    const previous = this.#warned;
    this.#warned = new Set();

    for (const { code, subject, text, level } of warnings) {
      const key = JSON.stringify([code, subject]);
      this.#warned.add(key);
      if (previous.has(key)) continue;

      if (level === "error") this.#run.logError(`${text} [${code}]`);
      else this.#run.warn(`${text} [${code}]`);
    }
  }

  #fillSlots(): void {
    for (;;) {
      const lease = this.#held.start(this.#run.isStopping, performance.now());
      if (!lease) return;
      void this.#occupySlot(lease);
    }
  }

  async #occupySlot(lease: Lease): Promise<void> {
    const attempt = new Attempt(this.#run, this.#held, lease);
    let settled: Settled = "unrecorded";
    let hasCommitted = false;

    try {
      const failure = await attempt.apply();

      if (failure === "withdrawn") {
        settled = "withdrawn";
      } else {
        settled = await attempt.settle(failure);
        hasCommitted = !failure && settled === "recorded";
        this.#checkProgress(failure);
      }
    } catch (error) {
      this.#run.fail(error);
    }

    this.#held.finish(lease, settled, performance.now());
    this.#fillSlots();
    if (!hasCommitted || this.#quietMs === undefined) this.#wake();
  }

  /** A lease that cannot begin uses no attempt, so the queue would never become empty. */
  #checkProgress(failure: Failure | undefined): void {
    if (failure?.transaction !== "not begun") {
      this.#stalledAt = undefined;
      return;
    }

    this.#stalledAt ??= performance.now();
    if (this.#isOverdue(this.#stalledAt)) this.#run.fail(failure.error);
  }

  #isOverdue(outageAt: number): boolean {
    return this.#until === "empty" && performance.now() - outageAt >= this.#run.settings.statementTimeoutMs;
  }

  #report(error: unknown): void {
    const run = this.#run;
    if (run.phase === "ended") return;

    run.adaptTo(error);
    const isPoolBusy = error instanceof DeadlineError && error.awaited === "connection" && this.#held.size > 0;

    const isRemoved = this.#isDeclared && sqlstate(error) === "PB011";
    if (isRemoved) this.#isDeclared = false;

    if (isPoolBusy) run.warn("no connection is free for the worker's heartbeat");
    else if (error instanceof MigrationNeededError && this.#until === "stopped") this.#logWait(error);
    else if (this.#isOverdue(this.#answeredAt)) run.fail(error);
    else if (isRemoved) run.warn("the consumer was removed, so the worker declares it again");
    else if (isFatal(error)) run.fail(error);
    else run.report(error);
  }

  #logWait(reason: Error): void {
    const now = performance.now();
    if (now - (this.#waitLoggedAt ?? -Infinity) < WAIT_LOG_INTERVAL_MS) return;

    this.#waitLoggedAt = now;
    this.#run.warn(`the worker waits, because ${reason.message}`);
  }
}
