// Runs one lease: begins its transaction, calls the handlers, and commits or records the failure.

import { setTimeout as delay } from "node:timers/promises";
import { Deferred } from "../core/deferred.js";
import { PostboxError } from "../core/errors.js";
import type { Lease } from "../queue/protocol.js";
import { abandon, CANCELLED_PROBE_MS_MAX, probe, type Session } from "../session/session.js";
import { sqlstate, translate } from "../sql/failure.js";
import type { QueuedEvent } from "../sql/store.js";
import { endingOf, type Failure, isFatal } from "./outcome.js";
import { PAUSE_MS_MIN, RECONNECT_MS_MAX, type Run } from "./run.js";
import { shutdownReason, watch } from "./watchdog.js";

type Handled = { state: "returned" } | { state: "failed" | "cancelled"; error: unknown };

export class Attempt<Tx> {
  readonly #run: Run<Tx>;
  readonly #lease: Lease;
  readonly #cancellation = new AbortController();
  /** The event whose handler started last. */
  #event: QueuedEvent | undefined;

  constructor(run: Run<Tx>, lease: Lease) {
    this.#run = run;
    this.#lease = lease;
  }

  /** Resolves when the lease has an outcome, whether or not its handler ever returns. */
  async settle(): Promise<Failure | undefined> {
    const failure = await this.#run.queue.withSession((session) => this.#apply(session));
    if (failure) await this.#record(failure);
    return failure;
  }

  async #apply(session: Session<Tx>): Promise<Failure | undefined> {
    let tx: Tx;
    try {
      tx = await this.#run.queue.begin(session, this.#lease);
    } catch (cause) {
      const error = translate(cause, "queue");
      if (isFatal(error)) this.#run.fail(error);
      else if (sqlstate(error) !== "40001") this.#run.report(error);
      return { error, transaction: "not begun" };
    }
    if (this.#run.phase === "cancelling") return { error: shutdownReason(), transaction: "not begun" };

    const handled = await this.#supervise(session, tx);
    if (handled.state === "returned") return this.#commit(session);
    if (handled.state === "failed") return this.#rollBack(session, handled.error);

    this.#cancellation.abort(handled.error);
    const found = await probe(session, CANCELLED_PROBE_MS_MAX);
    return { error: handled.error, transaction: found === "ended" ? "ended" : "rolled back" };
  }

  /** Waits until the handlers have ended or must be cancelled. The handle dies at that moment. */
  #supervise(session: Session<Tx>, tx: Tx): Promise<Handled> {
    const handled = new Deferred<Handled>();
    const end = (result: Handled): void => {
      session.lifetime.end();
      unwatch();
      handled.resolve(result);
    };
    const unwatch = watch(this.#run, this.#lease, {
      warn: (message) => {
        this.#run.warn(message, this.#event);
      },
      cancel: (error) => {
        end({ state: "cancelled", error });
      },
    });

    void this.#handleAll(session, tx).then(end);
    return handled.promise;
  }

  async #handleAll(session: Session<Tx>, tx: Tx): Promise<Handled> {
    try {
      for (const event of this.#lease.events) {
        session.lifetime.check();
        this.#event = event;
        await this.#run.handle(tx, event, this.#cancellation);
      }
      return { state: "returned" };
    } catch (error) {
      return { state: "failed", error };
    }
  }

  async #commit(session: Session<Tx>): Promise<Failure | undefined> {
    try {
      const isIntact = await this.#run.queue.finish(session, this.#lease);
      session.release();

      if (!isIntact) this.#run.warn("the handler committed by itself, so its writes were not atomic", this.#event);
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

  /** Tries until the outcome is stored. Otherwise the event would run again, even if some of its writes have stayed. */
  async #record(failure: Failure): Promise<void> {
    const run = this.#run;
    const ending = endingOf(failure);
    if (ending.outcome !== "deferred") run.report(failure.error, this.#event);

    for (let pauseMs = PAUSE_MS_MIN; run.phase !== "ended"; pauseMs = Math.min(pauseMs * 2, RECONNECT_MS_MAX)) {
      try {
        await run.queue.end(this.#lease, ending);
        return;
      } catch (error) {
        run.report(error);
      }
      await delay(pauseMs);
    }
  }
}
