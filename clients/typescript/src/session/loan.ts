// The PostgreSQL connection underneath a session. ORMs cannot close a silent connection, and some lose one
// whose BEGIN fails, so the session takes their pg client over and releases it itself.

import { AsyncLocalStorage } from "node:async_hooks";
import { PostboxError } from "../core/errors.js";
import { destroy, ignore, type PgPool, trackStatus } from "../sql/pg-pool.js";
import type { Statement } from "../sql/statement.js";
import { intercept, Lifetime } from "./lifetime.js";
import { guardClient, guardInPlace, liftGuard, type PgClient, sendAll } from "./pg-client.js";
import type { Result } from "./session.js";

/** Marks the ORM's own code, which connects before the handler and commits after it. Handlers run outside. */
const ormScope = new AsyncLocalStorage<Loan>();
const observedPools = new WeakSet<PgPool>();

/** What the ORM gets: a guarded view of the client, the client itself, or the client with a guard on its `query`. */
type HandOver = "guarded" | "plain" | "guarded in place";

export class Loan {
  readonly lifetime: Lifetime = new Lifetime();
  /** Runs a statement through the ORM. It is used if the ORM hides its client. */
  fallback: ((statement: Statement) => PromiseLike<Result>) | undefined;
  /** True from the end of the handler until the ORM sends COMMIT, if the ORM runs hooks in between. */
  isCommitWithheld = false;

  #client: PgClient | undefined;
  #giveBack: (isClosed: boolean) => void = ignore;
  #untrack: () => void = ignore;
  #expected: { pool: PgPool; handOver: HandOver } | undefined;
  #state: "open" | "released" | "closed" = "open";
  #isKept = false;
  #isSending = false;

  get client(): PgClient | undefined {
    return this.#client;
  }

  get isOver(): boolean {
    return this.lifetime.isOver;
  }

  /** Takes over a borrowed client. One that arrives after the caller's deadline goes straight back. */
  adopt(client: PgClient, giveBack: (isClosed: boolean) => void): void {
    if (this.#state !== "open") {
      giveBack(false);
      throw new PostboxError("the connection arrived after its deadline");
    }

    client.on("error", ignore);
    this.#client = client;
    this.#untrack = trackStatus(client);
    this.#giveBack = giveBack;
  }

  async borrow(pool: PgPool): Promise<void> {
    this.#adoptPooled(await (pool as unknown as { connect(): Promise<PgClient> }).connect());
  }

  /** Adopts the next client that the ORM borrows from the pool inside `asOrm`. Other borrowers notice nothing. */
  expect(pool: PgPool, handOver: HandOver): void {
    this.#expected = { pool, handOver };
    if (observedPools.has(pool)) return;
    observedPools.add(pool);

    intercept(pool, "connect", (connect, args) => {
      const loan = ormScope.getStore();
      const connecting = connect(...args);
      return loan && args.length === 0 ? loan.#intercept(pool, connecting as Promise<PgClient>) : connecting;
    });
  }

  async #intercept(pool: PgPool, connecting: Promise<PgClient>): Promise<PgClient> {
    const expected = this.#expected;
    if (expected?.pool !== pool) return connecting;
    this.#expected = undefined;

    const client = await connecting;
    this.#adoptPooled(client);
    if (expected.handOver === "guarded in place") this.#guardInPlace(pool, client);

    return expected.handOver === "guarded" ? guardClient(client, this) : client;
  }

  #guardInPlace(pool: PgPool, client: PgClient): void {
    // The ORM passes an error if it will never use the client again, so the pool must not lend that client out.
    client.release = (error?: unknown) => {
      if (this.#state !== "open" || this.#client !== client) return;

      if (this.#isKept) {
        if (error) this.end("closed");
        return;
      }

      // Before its transaction, the ORM may borrow a client for a check of its own, or discard a stale one.
      this.#handBack(client, Boolean(error));
      this.#client = undefined;
      this.expect(pool, "guarded in place");
    };

    guardInPlace(client, () => (this.#isSending ? undefined : this.refusal()));
  }

  /** Refuses an ORM that has begun its transaction on another pool, because postbox would not see the ORM's writes. */
  requireClient(orm: string, hint: string): void {
    if (this.#client) return;

    throw new TypeError(`${orm}'s transaction took no client from postbox's pool; hint: ${hint}`);
  }

  /** States that the ORM has begun its transaction, so a client that is guarded in place stays until `end`. */
  keep(): void {
    this.#isKept = true;
    this.#expected = undefined;
  }

  #adoptPooled(client: PgClient): void {
    // The pool assigns a new `release` for each borrower.
    const { release } = client;
    client.release = ignore;
    this.adopt(client, () => {
      release();
    });
  }

  asOrm<T>(work: () => T): T {
    return ormScope.run(this, work);
  }

  /** Returns the error for a statement that begins now, unless it is the running handler's or the ORM's own. */
  refusal(): Error | undefined {
    return ormScope.getStore() === this && this.#state !== "released" ? undefined : this.lifetime.refusal();
  }

  /** After its commit, an ORM rejects a statement before the client sees it, which would leave no trace in the log. */
  logLateCalls(target: object, name: string): void {
    intercept(target, name, (proceed, args) => {
      this.refusal();
      return proceed(...args);
    });
  }

  /** Returns the rows of each statement. */
  async send(statements: Statement[]): Promise<Result[]> {
    this.#expected = undefined;
    if (this.#client && this.#state === "open") return this.#sendPastGuard(this.#client, statements);

    const results: Result[] = [];
    for (const statement of statements) {
      if (!this.fallback || this.#state !== "open") throw new PostboxError("the connection is closed");
      results.push(await this.fallback(statement));
    }
    return results;
  }

  /** `sendAll` calls the client before its first wait, so no statement of the handler can slip in. */
  #sendPastGuard(client: PgClient, statements: Statement[]): Promise<Result[]> {
    this.#isSending = true;
    const sending = sendAll(client, statements);
    this.#isSending = false;

    return sending;
  }

  end(state: "released" | "closed"): void {
    if (this.#state !== "open") return;
    this.#state = state;
    this.lifetime.end();
    if (this.#client) this.#handBack(this.#client, state === "closed");
  }

  #handBack(client: PgClient, isClosed: boolean): void {
    this.#untrack();

    if (isClosed) {
      destroy(client);
    } else {
      client.off("error", ignore);
      liftGuard(client);
    }

    this.#giveBack(isClosed);
  }
}
