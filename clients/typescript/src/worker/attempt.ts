// Runs one lease: begins its transaction if it needs one, calls the handlers, and commits or records the failure.

import { setTimeout as delay } from "node:timers/promises";
import { PostboxError } from "../core/errors.js";
import { classOf } from "../core/thrown.js";
import type { Events, Lease } from "../queue/protocol.js";
import type { Lifetime } from "../session/lifetime.js";
import { abandon, CANCELLED_PROBE_MS_MAX, probe, type Session } from "../session/session.js";
import { describe, framesOf, sqlstate, translate } from "../sql/failure.js";
import type { Entry } from "./failure-log.js";
import type { Held, Settled } from "./held.js";
import { asksForPause, endingOf, type Failure, isFatal } from "./outcome.js";
import { PAUSE_MS_MIN, RECONNECT_MS_MAX, type Run } from "./run.js";
import { shutdownReason } from "./watchdog.js";

type Handled =
  | { state: "returned" }
  | { state: "failed"; error: unknown; eventId: string | undefined }
  | { state: "cancelled"; error: unknown };

export class Attempt<Tx> {
  readonly #run: Run<Tx>;
  readonly #held: Held;
  readonly #lease: Lease;
  readonly #hasTransaction: boolean;
  readonly #cancellation = new AbortController();
  /** The events of each handler call. */
  readonly #calls: Events[];
  /** The call that started last. */
  #call: Events | undefined;

  constructor(run: Run<Tx>, held: Held, lease: Lease) {
    this.#run = run;
    this.#held = held;
    this.#lease = lease;
    this.#hasTransaction = run.handlers.needsTransaction(lease.events[0]);
    this.#calls = run.handlers.callsOf(lease);
  }

  /**
   * Resolves when the lease has succeeded or failed, whether or not its handler ever returns. The lease is withdrawn if
   * the consumer is paused while the lease waits for a connection.
   */
  async apply(): Promise<Failure | "withdrawn" | undefined> {
    if (!this.#hasTransaction) return this.#applyWithoutTransaction();

    const { generation } = this.#held;
    const turns = await this.#run.takeTurn();
    if (!turns) return { error: shutdownReason(), transaction: "not begun" };

    try {
      if (generation !== this.#held.generation) return "withdrawn";
      return await this.#run.queue.withSession((session) => this.#applyIn(session));
    } finally {
      turns.giveBack();
    }
  }

  async #applyWithoutTransaction(): Promise<Failure | undefined> {
    if (this.#calls.length === 0) return undefined;

    if (!this.#run.watchdog.areLeasesSafe) {
      return { error: new PostboxError("no heartbeat has renewed the lease"), transaction: "not begun" };
    }

    const handled = await this.#supervise();
    if (handled.state === "returned") return undefined;
    if (handled.state === "failed") return { error: handled.error, transaction: "none", eventId: handled.eventId };

    this.#cancellation.abort(handled.error);
    return { error: handled.error, transaction: "none" };
  }

  async #applyIn(session: Session<Tx>): Promise<Failure | undefined> {
    session.lifetime.warnWith(this.#warn);

    let tx: Tx;
    try {
      tx = await this.#run.queue.begin(session, this.#lease);
    } catch (cause) {
      const error = translate(cause, "queue");
      this.#run.adaptTo(error);

      if (isFatal(error)) this.#run.fail(error);
      else if (sqlstate(error) !== "40001") this.#run.report(error);
      return { error, transaction: "not begun" };
    }
    if (this.#run.phase === "cancelling") return { error: shutdownReason(), transaction: "not begun" };

    const handled = await this.#supervise(tx, session.lifetime);
    if (handled.state === "returned") return this.#commit(session);
    if (handled.state === "failed") {
      return { ...(await this.#rollBack(session, handled.error)), eventId: handled.eventId };
    }

    this.#cancellation.abort(handled.error);
    const found = await probe(session, CANCELLED_PROBE_MS_MAX);
    return { error: handled.error, transaction: found === "ended" ? "ended" : "rolled back" };
  }

  /** Waits until the handlers have ended or must be cancelled. The handle dies at that moment. */
  #supervise(tx?: Tx, lifetime?: Lifetime): Promise<Handled> {
    const handled = Promise.withResolvers<Handled>();
    const end = (result: Handled): void => {
      lifetime?.end();
      unwatch();
      handled.resolve(result);
    };
    const unwatch = this.#run.watchdog.watch({
      lease: this.#lease,
      hasTransaction: this.#hasTransaction,
      warn: this.#warn,
      cancel: (error) => {
        end({ state: "cancelled", error });
      },
    });

    void this.#handleAll(tx, lifetime).then(end);
    return handled.promise;
  }

  async #handleAll(tx?: Tx, lifetime?: Lifetime): Promise<Handled> {
    const { handlers, inStartContext } = this.#run;

    for (const events of this.#calls) {
      if (lifetime?.isOver || lifetime?.failure) break;

      const [first] = events;
      this.#call = events;
      if (lifetime) lifetime.isRepeat = this.#lease.repeats.has(first);

      try {
        await inStartContext(() => handlers.run(events, this.#cancellation, tx, lifetime));
      } catch (error) {
        if (asksForPause(error) && !this.#cancellation.signal.aborted) this.#held.pauseFor(this.#lease);

        // A list's request for a delay names no event, so all of its events wait.
        return { state: "failed", error, eventId: handlers.takesList ? undefined : first.eventId };
      }
    }
    return { state: "returned" };
  }

  async #commit(session: Session<Tx>): Promise<Failure | undefined> {
    if (session.lifetime.failure) return this.#rollBack(session, session.lifetime.failure);

    try {
      const isIntact = await this.#run.queue.finish(session, this.#lease);
      session.release();

      if (!isIntact) this.#warn("the handler committed by itself, so its writes were not atomic");
      return undefined;
    } catch (cause) {
      const code = sqlstate(cause);
      if (code === "PB014") return { error: translate(cause, "queue"), transaction: "ended" };

      if (code === "25P02") {
        const message = "the handler ignored an error that aborted its transaction; hint: use a savepoint";
        return this.#rollBack(session, new PostboxError(message, { code, cause }));
      }

      await abandon(session, cause, this.#run.settings.statementTimeoutMs);
      return { error: cause, transaction: "rolled back" };
    }
  }

  async #rollBack(session: Session<Tx>, error: unknown): Promise<Failure> {
    const { statementTimeoutMs } = this.#run.settings;
    const found = await probe(session, statementTimeoutMs);
    if (found === "ended") return { error, transaction: "ended" };

    if (found === "intact" || session.rolledBackBy) await abandon(session, error, statementTimeoutMs);
    return { error: session.rolledBackBy ?? error, transaction: "rolled back" };
  }

  /** Tries until a failure is stored. Otherwise the event would run again, even if some of its writes have stayed. */
  async settle(failure: Failure | undefined): Promise<Settled> {
    if (!failure) return this.#hasTransaction ? "recorded" : "done";

    const run = this.#run;
    const ending = endingOf(failure);
    const failedAt = performance.now();
    let mayLog = !["not_begun", "later", "pause"].includes(ending.kind);

    for (let pauseMs = PAUSE_MS_MIN; run.phase !== "ended"; pauseMs = Math.min(pauseMs * 2, RECONNECT_MS_MAX)) {
      try {
        const { outcome, note, isDead } = await run.queue.fail(this.#lease, ending);
        const isNews = mayLog && (outcome !== "deferred" || Boolean(note) || isDead);
        if (isNews) run.report(failure.error, this.#call?.[0]);
        if (note) this.#warn(note);

        if (isNews || isDead) this.#log(failure, isDead);
        return "recorded";
      } catch (error) {
        if (mayLog) {
          run.report(failure.error, this.#call?.[0]);
          this.#log(failure, false);
        }
        mayLog = false;
        run.adaptTo(error);
        run.report(error);
      }

      // Without a shutdown timeout, nothing else would end the worker during an outage.
      if (run.isStopping && performance.now() - failedAt >= run.settings.statementTimeoutMs) break;
      await delay(pauseMs);
    }

    this.#warn("could not record the failure before the shutdown, so the lease will expire");
    return "unrecorded";
  }

  /** `onError` replaces the console for the error, but cannot tell that an event has died. */
  #log({ error, transaction }: Failure, isDead: boolean): void {
    const { hasErrorHook } = this.#run.settings;
    if (hasErrorHook && !isDead) return;

    const caution = transaction === "ended" ? "the handler ended its own transaction, so check its writes: " : "";
    const events = this.#call ?? this.#lease.events;
    const survival = this.#lease.events.length > 1 ? "split" : "retry";
    const entry: Entry = {
      event: events[0],
      listLength: this.#run.handlers.takesList ? events.length : undefined,
      error,
      errorClass: classOf(error),
      message: caution + (hasErrorHook ? "see onError" : describe(error)),
      frames: hasErrorHook ? [] : framesOf(error),
      sequel: isDead ? "death" : survival,
    };
    this.#run.failureLog.add(entry, performance.now());
  }

  readonly #warn = (message: string): void => {
    const list = this.#call && this.#run.handlers.takesList ? `first in a list of ${this.#call.length}: ` : "";
    this.#run.warn(list + message, this.#call?.[0]);
  };
}
