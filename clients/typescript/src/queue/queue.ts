// One worker's calls of the queue's routines. Each borrows a connection, and has a deadline.

import { randomUUID } from "node:crypto";
import { within } from "../core/deadline.js";
import { PostboxError } from "../core/errors.js";
import type { Strictness } from "../core/strictness.js";
import { isTrue, type Result, type Session } from "../session/session.js";
import { notInstalled, sqlstate, translate } from "../sql/failure.js";
import { sql, type Statement } from "../sql/statement.js";
import { type Declaration, declarationJson } from "./declaration.js";
import { isRoutineMissing, OlderQueue } from "./older.js";
import { type Ending, type Lease, type Protocol, type Reply, type Report, toLeases, type Verdict } from "./protocol.js";

/** `fail_lease` may need this long to terminate a session that still holds the lease. */
const SEIZE_MS = 3_000;
/** How often a worker on an older queue looks whether that has been migrated. */
const MIGRATION_CHECK_MS = 60_000;

/** By default, a call runs in autocommit mode. So does a `seizing` one, which gets more time. */
export type Call = (statement: Statement, mode?: "transaction" | "seizing") => Promise<Result>;

export interface QueueSettings {
  consumer: string;
  name: string;
  batch: number;
  statementTimeoutMs: number;
  strictness: Strictness;
}

/** The column `status` of `dispatch_leases`. */
interface Status {
  lost: string[];
  is_drained: boolean;
  lease_ms: number;
  wait_ms?: number;
  warnings?: Reply["warnings"];
}

export class Queue<Tx> {
  readonly #protocol: Protocol<Tx>;
  readonly #settings: QueueSettings;
  readonly #worker = randomUUID();
  readonly #sessions = new Set<Session<Tx>>();
  readonly #older: OlderQueue;
  readonly #warn: (message: string) => void;
  /** When `dispatch_leases` was last found missing, unless it exists. */
  #missingAt: number | undefined;
  #isClosed = false;

  constructor(protocol: Protocol<Tx>, settings: QueueSettings, warn: (message: string) => void) {
    this.#protocol = protocol;
    this.#settings = settings;
    this.#older = new OlderQueue(protocol, settings, this.#call);
    this.#warn = warn;
  }

  async declare(declaration: Declaration): Promise<void> {
    const options = declarationJson(declaration, this.#worker);
    await this.#call(this.#protocol.declare(this.#settings.consumer, options), "transaction");
  }

  /** `needsCurrent` refuses an older queue, which cannot complete a lease without a transaction. */
  async dispatch(report: Report, needsCurrent: boolean): Promise<Reply> {
    const { text, integer } = this.#protocol;
    const { consumer, name, batch } = this.#settings;
    const list = sql`${text(consumer)}, ${text(this.#worker)}, ${text(name)}, ${integer(report.concurrency)},
      ${text(JSON.stringify(report.held))}, ${integer(report.max)}, ${integer(batch)}`;

    const isOlder = performance.now() - (this.#missingAt ?? -Infinity) < MIGRATION_CHECK_MS;
    if (isOlder && !needsCurrent) return this.#older.dispatch(list, report);

    try {
      this.#older.isFirstVersion = false;
      const reply = await this.#dispatchLeases(list, report);
      this.#missingAt = undefined;
      return reply;
    } catch (error) {
      if (!isRoutineMissing(error)) throw error;
      if (needsCurrent) {
        throw notInstalled("queue", "a handler without a transaction needs dispatch_leases", sqlstate(error), error);
      }
    }

    if (this.#missingAt === undefined) this.#warn("the queue is older than this library; hint: run `postbox migrate`");
    this.#missingAt = performance.now();
    return this.#older.dispatch(list, report);
  }

  async #dispatchLeases(list: Statement, report: Report): Promise<Reply> {
    const { schema, text } = this.#protocol;
    const json = JSON.stringify({
      done: report.done,
      with_transaction: report.withTransaction,
      without_transaction: report.withoutTransaction,
      until_empty: report.untilEmpty,
      strict: this.#settings.strictness.isStrict,
    });

    const result = await this.#call(sql`CALL ${schema}.dispatch_leases(${list}, ${text(json)})`);
    const status = JSON.parse(String(result[0]?.status)) as Status;
    const leases = toLeases(this.#protocol.leasedRows(result), "current");
    const { lost, warnings } = status;
    return { leases, lost, isDrained: status.is_drained, leaseMs: status.lease_ms, waitMs: status.wait_ms, warnings };
  }

  begin(session: Session<Tx>, lease: Lease): Promise<Tx> {
    const statements = lease.version === "first" ? this.#older.firstBegin(lease) : this.#protocol.begin(lease.id);
    return within(this.#settings.statementTimeoutMs, session.begin(statements, lease));
  }

  /** Commits, and returns false if the handler had committed by itself. */
  async finish(session: Session<Tx>, lease: Lease): Promise<boolean> {
    const statements = lease.version === "first" ? this.#older.firstFinish : this.#protocol.finish(lease.id);
    const [row] = await within(this.#settings.statementTimeoutMs, session.commit(statements));
    return lease.version === "first" || isTrue(row?.is_intact);
  }

  /** Ends a lease, and returns what the database has decided. */
  async fail(lease: Lease, ending: Ending): Promise<Verdict> {
    if (lease.version !== "current") return this.#older.fail(lease, ending);

    const { schema, text, integer, float } = this.#protocol;
    const statement = sql`
      CALL ${schema}.fail_lease(${text(lease.id)}, ${text(ending.kind)}, ${text(ending.code)},
        ${integer(ending.number)}, ${text(ending.reason)}, ${float(ending.delayMs / 1000)})`;

    const [row] = await this.#call(statement, "seizing");
    const note = (row?.note as string | Buffer | null)?.toString();
    return { outcome: String(row?.outcome), note, isDead: isTrue(row?.is_dead) };
  }

  async leave(held: Report["held"]): Promise<void> {
    if (this.#older.isFirstVersion) return;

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

  readonly #call: Call = (statement, mode) => {
    const { statementTimeoutMs } = this.#settings;
    const answerMs = statementTimeoutMs + (mode === "seizing" ? SEIZE_MS : 0);

    return this.withSession(async (session) => {
      await within(statementTimeoutMs, session.connect(), "connection");

      const send = (): Promise<Result> =>
        mode === "transaction" ? this.#protocol.sendAlone(session, statement) : session.send([statement]);
      const result = await within(answerMs, this.#protocol.readIntact?.(session, send) ?? send());
      session.release();
      return result;
    }).catch((error: unknown) => {
      throw translate(error, "queue");
    });
  };
}
