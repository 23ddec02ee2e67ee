// One worker's calls of the queue's routines. Each borrows a connection, and has a deadline.

import { randomUUID } from "node:crypto";
import { within } from "../core/deadline.js";
import { NotInstalledError, PostboxError } from "../core/errors.js";
import { isTrue, type Result, type Session } from "../session/session.js";
import { describe, errno, sqlstate, translate } from "../sql/failure.js";
import { explainOwnerCheck, lacksOwnerCheck, OwnerUnknownError } from "../sql/owner.js";
import { sql, type Statement } from "../sql/statement.js";
import { type Declaration, declarationJson } from "./declaration.js";
import { type Ending, type Lease, type Protocol, type Reply, type Report, toLeases, type Verdict } from "./protocol.js";

/** `fail_lease` may need this long to terminate a session that still holds the lease. */
const SEIZE_MS = 3_000;
/**
 * PostgreSQL's SQLSTATEs and MySQL's error numbers for a missing routine or schema. MySQL reports a routine that is not
 * granted as 1370, whether or not the routine exists.
 */
const ROUTINE_MISSING = new Set<unknown>(["42883", "3F000", 1305, 1370, 1049]);

/** The queue is missing, or is older than this library. */
export class MigrationNeededError extends NotInstalledError {}

interface QueueSettings {
  consumer: string;
  name: string;
  batch: number;
  statementTimeoutMs: number;
}

/** The column `status` of `dispatch_leases`. */
interface Status {
  lost: string[];
  is_drained: boolean;
  lease_ms: number;
  wait_ms?: number;
  paused?: string;
  obstacle?: string;
  warnings?: Reply["warnings"];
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

  /** Only a queue that this library can work on has the routine `join_queue`, so this call also checks the queue. */
  async declare(declaration: Declaration): Promise<void> {
    const options = declarationJson(declaration, this.#worker);

    try {
      await this.#checkOwner();
      await this.#call(this.#protocol.declare(this.#settings.consumer, options), "transaction");
    } catch (error) {
      if (error instanceof OwnerUnknownError) throw error;

      const code = sqlstate(error);
      if (!ROUTINE_MISSING.has(code) && !ROUTINE_MISSING.has(errno(error))) throw error;

      const cause = error instanceof NotInstalledError ? error.cause : error;
      const message =
        `the queue is missing or older than this library (${describe(cause)}); ` +
        `hint: ${this.#protocol.migrationHint}, and see "Upgrading from 0.7.0" in the changelog`;
      throw new MigrationNeededError(message, { code, cause });
    }
  }

  async #checkOwner(): Promise<void> {
    const check = this.#protocol.checkOwner?.(this.#settings.consumer);
    if (!check) return;

    const send = (session: Session<Tx>): Promise<Result> =>
      this.#protocol.sendAlone(session, check).catch((error: unknown) => {
        throw explainOwnerCheck(error);
      });

    try {
      await this.#exchange(send, this.#settings.statementTimeoutMs);
    } catch (error) {
      if (!lacksOwnerCheck(error)) throw error;
    }
  }

  async endFrozen(): Promise<void> {
    const statement = this.#protocol.endFrozen?.(this.#settings.consumer);
    if (statement) await this.#call(statement);
  }

  async dispatch(report: Report): Promise<Reply> {
    const { schema, text, integer, inlineBytesMax } = this.#protocol;
    const { consumer, name, batch, statementTimeoutMs } = this.#settings;
    const json = JSON.stringify({
      done: report.done,
      with_transaction: report.withTransaction,
      without_transaction: report.withoutTransaction,
      until_empty: report.untilEmpty,
      inline_max: inlineBytesMax,
    });
    const statement = sql`
      CALL ${schema}.dispatch_leases(${text(consumer)}, ${text(this.#worker)}, ${text(name)},
        ${integer(report.concurrency)}, ${text(JSON.stringify(report.held))}, ${integer(report.max)},
        ${integer(batch)}, ${text(json)})`;

    const { status, rows } = await this.#exchange(async (session) => {
      const result = await session.send([statement]);
      const status = JSON.parse(String(result[0]?.status)) as Status;

      return { status, rows: await this.#protocol.leasedRows(result, session, consumer) };
    }, statementTimeoutMs);

    return {
      leases: toLeases(rows),
      lost: status.lost,
      isDrained: status.is_drained,
      leaseMs: status.lease_ms,
      waitMs: status.wait_ms,
      paused: status.paused,
      obstacle: status.obstacle,
      warnings: status.warnings,
    };
  }

  begin(session: Session<Tx>, lease: Lease): Promise<Tx> {
    return within(this.#settings.statementTimeoutMs, session.begin(this.#protocol.begin(lease.id)));
  }

  /** Commits, and returns false if the handler had committed by itself. */
  async finish(session: Session<Tx>, lease: Lease): Promise<boolean> {
    const [row] = await within(this.#settings.statementTimeoutMs, session.commit(this.#protocol.finish(lease.id)));
    return isTrue(row?.is_intact);
  }

  /** Ends a lease, and returns what the database has decided. */
  async fail(lease: Lease, ending: Ending): Promise<Verdict> {
    const { schema, text, integer, float } = this.#protocol;
    const statement = sql`
      CALL ${schema}.fail_lease(${text(lease.id)}, ${text(ending.kind)}, ${text(ending.code)},
        ${integer(ending.number)}, ${text(ending.reason)}, ${float(ending.delayMs / 1000)})`;

    const [row] = await this.#call(statement, "seizing");
    const note = (row?.note as string | Buffer | null)?.toString();
    return { outcome: String(row?.outcome), note, isDead: isTrue(row?.is_dead) };
  }

  async leave(held: Report["held"]): Promise<void> {
    const { schema, text } = this.#protocol;
    const list = sql`${text(this.#settings.consumer)}, ${text(this.#worker)}, ${text(JSON.stringify(held))}`;
    await this.#call(sql`CALL ${schema}.leave_queue(${list})`);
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

  /** By default, a call runs in autocommit mode. So does a `seizing` one, which gets more time. */
  #call(statement: Statement, mode?: "transaction" | "seizing"): Promise<Result> {
    const answerMs = this.#settings.statementTimeoutMs + (mode === "seizing" ? SEIZE_MS : 0);
    const send = (session: Session<Tx>): Promise<Result> =>
      mode === "transaction" ? this.#protocol.sendAlone(session, statement) : session.send([statement]);

    return this.#exchange(send, answerMs);
  }

  /** Borrows a connection for `send`, which must answer within `answerMs`. */
  #exchange<T>(send: (session: Session<Tx>) => Promise<T>, answerMs: number): Promise<T> {
    return this.withSession(async (session) => {
      await within(this.#settings.statementTimeoutMs, session.connect(), "connection");

      const read = (): Promise<T> => send(session);
      const result = await within(answerMs, this.#protocol.readIntact?.(session, read) ?? read());
      session.release();
      return result;
    }).catch((error: unknown) => {
      throw translate(error, "queue");
    });
  }
}
