// Takes leases for all of a worker's slots, starts their attempts, and sends the heartbeats.

import { DeadlineError } from "../core/deadline.js";
import type { Declaration } from "../queue/declaration.js";
import type { Lease } from "../queue/protocol.js";
import { describe, errno, sqlstate } from "../sql/failure.js";
import { Attempt } from "./attempt.js";
import { Held } from "./held.js";
import { type Failure, isFatal } from "./outcome.js";
import { PAUSE_MS_MIN, RECONNECT_MS_MAX, type Run } from "./run.js";

const HEARTBEAT_MS = 1_000;
/** How often a worker on the queue's first version looks whether that has been migrated. */
const MIGRATION_CHECK_MS = 60_000;
/** The limit of `dispatch`. */
const LEASES_MAX = 10_000;

export type Until = "stopped" | "empty";

export class Dispatcher<Tx> {
  readonly #run: Run<Tx>;
  readonly #until: Until;
  readonly #held: Held;
  readonly #declaration: Declaration | undefined;
  #isDeclared = false;
  #answeredAt = performance.now();
  /** When `dispatch` was last found missing, unless it exists. */
  #missingAt: number | undefined;
  /** Whether the database may count leases as this worker's that it has dropped, or whose reply was lost. */
  #mustReturn = false;
  /** Since when every attempt has failed to begin its transaction. */
  #stalledAt: number | undefined;
  #isWoken = false;
  #endSleep: (() => void) | undefined;

  constructor(run: Run<Tx>, until: Until, declaration: Declaration | undefined) {
    this.#run = run;
    this.#until = until;
    this.#declaration = declaration;
    this.#held = new Held(run.settings.concurrency);
    void run.stopping.promise.then(this.wake);
  }

  readonly wake = (): void => {
    this.#isWoken = true;
    this.#endSleep?.();
  };

  /** Returns once the worker is stopping and holds no lease. */
  async work(): Promise<void> {
    const run = this.#run;
    let pauseMs = PAUSE_MS_MIN;

    while (run.phase !== "ended" && (!run.isStopping || this.#held.size > 0)) {
      try {
        pauseMs = (await this.#step()) ? PAUSE_MS_MIN : Math.min(pauseMs * 2, this.#idleMsMax());
      } catch (error) {
        this.#mustReturn = true;
        this.#report(error);
        pauseMs = Math.min(pauseMs * 2, RECONNECT_MS_MAX);
      }

      if (!this.#isWoken) await this.#sleep(pauseMs);
      if (this.#isWoken) pauseMs = PAUSE_MS_MIN;
      this.#isWoken = false;
    }

    if (this.#missingAt !== undefined) return;
    await run.queue.leave(this.#held.toJson(performance.now())).catch((error: unknown) => {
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
    if (this.#held.dropWaiting(run.isStopping, now)) this.#mustReturn = true;

    const mayTake = !this.#mustReturn && !run.isStopping;
    const wanted = mayTake ? Math.min(this.#held.wanted(now), LEASES_MAX) : 0;
    if (wanted === 0 && !this.#mustReturn && now - this.#answeredAt < HEARTBEAT_MS) return false;

    const wasIdle = mayTake && this.#held.size === 0;
    const leases = await this.#take(wanted);
    this.#answeredAt = performance.now();
    this.#mustReturn = false;

    this.#held.add(leases, this.#answeredAt);
    this.#fillSlots();
    if (leases.length > 0) return true;

    if (this.#until === "empty" && wasIdle && (this.#missingAt !== undefined || (await run.queue.isDrained()))) {
      run.stop();
    }
    return false;
  }

  async #take(wanted: number): Promise<Lease[]> {
    const run = this.#run;
    if (this.#declaration && !this.#isDeclared) {
      await run.queue.declare(this.#declaration);
      this.#isDeclared = true;
    }

    const now = performance.now();
    if (this.#missingAt === undefined || now - this.#missingAt >= MIGRATION_CHECK_MS) {
      try {
        const leases = await run.queue.dispatch(this.#held.toJson(now), wanted);
        this.#missingAt = undefined;
        return leases;
      } catch (error) {
        if (sqlstate(error) !== "42883" && errno(error) !== 1305) throw error;
      }

      if (this.#missingAt === undefined) {
        run.warn("the queue cannot notice a handler that ends its transaction; hint: run `postbox migrate`");
      }
      this.#missingAt = now;
    }

    // The first version cannot return a lease, so nothing is taken ahead.
    if (run.isStopping || this.#held.size >= run.settings.concurrency) return [];

    const leases = await run.queue.take();
    if (leases.length > 0) this.wake();
    return leases;
  }

  #fillSlots(): void {
    for (;;) {
      const lease = this.#held.start(this.#run.isStopping, performance.now());
      if (!lease) return;
      void this.#occupySlot(lease);
    }
  }

  async #occupySlot(lease: Lease): Promise<void> {
    try {
      this.#checkProgress(await new Attempt(this.#run, lease).settle());
    } catch (error) {
      this.#run.fail(error);
    }

    this.#held.finish(lease, performance.now());
    this.#fillSlots();
    this.wake();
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
    const isPoolBusy = error instanceof DeadlineError && error.awaited === "connection" && this.#held.size > 0;

    const isRemoved = this.#isDeclared && sqlstate(error) === "PB011";
    if (isRemoved) this.#isDeclared = false;

    if (isPoolBusy) run.warn("no connection is free for the worker's heartbeat");
    else if (this.#isOverdue(this.#answeredAt)) run.fail(error);
    else if (isRemoved) run.warn("the consumer was removed, so the worker declares it again");
    else if (isFatal(error)) run.fail(error);
    else run.report(error);
  }
}
