// One worker's calls of the queue's routines. Each borrows a connection, and has a deadline.

import { randomUUID } from "node:crypto";
import { within } from "../core/deadline.js";
import { PostboxError } from "../core/errors.js";
import { isTrue, type Result, SAVEPOINT, type Session } from "../session/session.js";
import { translate } from "../sql/failure.js";
import { sql, type Statement } from "../sql/statement.js";
import { type Declaration, declarationJson } from "./declaration.js";
import { type Ending, type Lease, type Protocol, toLeases } from "./protocol.js";

/** `end_lease` may need this long to terminate a session that still holds the lease. */
const SEIZE_MS = 3_000;

export interface QueueSettings {
  consumer: string;
  name: string;
  concurrency: number;
  batch: number;
  statementTimeoutMs: number;
}

export class Queue<Tx> {
  readonly #protocol: Protocol<Tx>;
  readonly #settings: QueueSettings;
  readonly #worker = randomUUID();
  readonly #sessions = new Set<Session<Tx>>();
  #isClosed = false;

  constructor(protocol: Protocol<Tx>, settings: QueueSettings) {
    this.#protocol = protocol;
    this.#settings = settings;
  }

  async declare(declaration: Declaration): Promise<void> {
    const options = declarationJson(declaration, this.#worker);
    await this.#call(this.#protocol.declare(this.#settings.consumer, options), "transaction");
  }

  async dispatch(held: string, max: number): Promise<Lease[]> {
    const { schema, text, integer } = this.#protocol;
    const { consumer, name, concurrency, batch } = this.#settings;

    const result = await this.#call(sql`
      CALL ${schema}.dispatch(${text(consumer)}, ${text(this.#worker)}, ${text(name)}, ${integer(concurrency)},
        ${text(held)}, ${integer(max)}, ${integer(batch)})`);
    return toLeases(this.#protocol.leasedRows(result), "guarded");
  }

  async take(): Promise<Lease[]> {
    const result = await this.#call(this.#protocol.take(this.#settings.consumer, this.#settings.batch), "transaction");
    return toLeases(this.#protocol.leasedRows(result), "first");
  }

  begin(session: Session<Tx>, lease: Lease): Promise<Tx> {
    const { schema, uuid } = this.#protocol;
    // Prisma cannot read the type `void`, which `complete` returns.
    const statements =
      lease.version === "guarded"
        ? this.#protocol.begin(lease.id)
        : [sql`SELECT ${schema}.complete(${uuid(lease.id)}) IS NULL`, SAVEPOINT];

    return within(this.#settings.statementTimeoutMs, session.begin(statements, lease));
  }

  /** Commits, and returns false if the handler had committed by itself. */
  async finish(session: Session<Tx>, lease: Lease): Promise<boolean> {
    const statements = lease.version === "guarded" ? this.#protocol.finish(lease.id) : [sql`RELEASE ${SAVEPOINT}`];
    const [row] = await within(this.#settings.statementTimeoutMs, session.commit(statements));
    return lease.version === "first" || isTrue(row?.is_intact);
  }

  async end({ id, version }: Lease, { outcome, reason, delayMs }: Ending): Promise<void> {
    const { schema, text, uuid, float } = this.#protocol;
    const seconds = float(delayMs / 1000);

    if (version === "guarded") {
      const statement = sql`CALL ${schema}.end_lease(${text(id)}, ${text(outcome)}, ${text(reason)}, ${seconds})`;
      await this.#call(statement, "autocommit", SEIZE_MS);
    } else if (outcome === "deferred") {
      await this.#call(sql`SELECT ${schema}.defer(${uuid(id)}, ${seconds}, ${text(reason)})`, "transaction");
    } else {
      await this.#call(sql`SELECT ${schema}.fail(${uuid(id)}, ${text(reason)})`, "transaction");
    }
  }

  async isLost(lease: Lease): Promise<boolean> {
    const { schema, text } = this.#protocol;
    const [row] = await this.#call(sql`CALL ${schema}.check_lease(${text(lease.id)})`);
    return isTrue(row?.is_lost);
  }

  async isDrained(): Promise<boolean> {
    const [row] = await this.#call(this.#protocol.isDrained(this.#settings.consumer));
    return isTrue(row?.is_drained);
  }

  async leave(held: string): Promise<void> {
    const { schema, text } = this.#protocol;
    const { consumer } = this.#settings;
    await this.#call(sql`CALL ${schema}.leave_queue(${text(consumer)}, ${text(this.#worker)}, ${text(held)})`);
  }

  /** Closes the session afterwards, unless `work` has released it. */
  async withSession<T>(work: (session: Session<Tx>) => Promise<T>): Promise<T> {
    if (this.#isClosed) throw new PostboxError("the worker has stopped");

    const session = this.#protocol.session();
    this.#sessions.add(session);
    try {
      return await work(session);
    } finally {
      this.#sessions.delete(session);
      session.close();
    }
  }

  /** Closes the connections that are still in use, so that the application can end its pool. */
  close(): void {
    this.#isClosed = true;
    for (const session of this.#sessions) session.close();
  }

  #call(statement: Statement, mode: "autocommit" | "transaction" = "autocommit", extraMs = 0): Promise<Result> {
    const { statementTimeoutMs } = this.#settings;

    return this.withSession(async (session) => {
      await within(statementTimeoutMs, session.connect(), "connection");

      const sent = mode === "autocommit" ? session.send([statement]) : this.#protocol.sendAlone(session, statement);
      const result = await within(statementTimeoutMs + extraMs, sent);
      session.release();
      return result;
    }).catch((error: unknown) => {
      throw translate(error, "queue");
    });
  }
}
