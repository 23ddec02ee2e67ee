// Sessions on MySQL and MariaDB. mysql2 sends one statement per round trip.

import type { Socket } from "node:net";
import type { Pool, PoolConnection, ResultSetHeader } from "mysql2/promise";
import { TIMER_MS_MAX } from "../core/deadline.js";
import { PostboxError } from "../core/errors.js";
import { privateMember } from "../core/private-members.js";
import { AUTOCOMMIT, execute } from "../sql/mysql-wire.js";
import { sql, type Statement } from "../sql/statement.js";
import { Lifetime } from "./lifetime.js";
import { MysqlHandle } from "./mysql-handle.js";
import { abandon, isSavepointGone, isTrue, type Result, type Session } from "./session.js";

/** The character set in which each connection gets its results. */
const resultCharsets = new WeakMap<object, string>();

export class MysqlSession implements Session<PoolConnection> {
  readonly lifetime: Lifetime = new Lifetime();
  readonly #pool: Pool;
  #borrowed: PoolConnection | undefined;
  #handle: MysqlHandle<PoolConnection> | undefined;
  #hadAutocommit = false;
  #isOver = false;

  constructor(pool: Pool) {
    this.#pool = pool;
  }

  get rolledBackBy(): Error | undefined {
    return this.#handle?.rolledBackBy;
  }

  get #connection(): PoolConnection {
    if (this.#borrowed) return this.#borrowed;
    throw new PostboxError("the connection is closed");
  }

  async connect(): Promise<void> {
    const connection = await this.#pool.getConnection();
    if (this.#isOver) connection.release();
    else this.#borrowed = connection;
  }

  async begin(statements: Statement[]): Promise<PoolConnection> {
    await this.connect();
    const [begun] = await this.#connection.query<ResultSetHeader>("START TRANSACTION");

    // If the transaction ends early, each later statement of the handler would commit on its own.
    this.#hadAutocommit = (begun.serverStatus & AUTOCOMMIT) !== 0;
    if (this.#hadAutocommit) await this.#connection.query("SET autocommit = 0");

    await this.send(statements);
    this.#handle = new MysqlHandle(this.#connection, this.lifetime);
    return this.#handle.tx;
  }

  async send(statements: Statement[]): Promise<Result> {
    await this.#handle?.idle;
    if (this.rolledBackBy) throw this.rolledBackBy;

    let result: unknown;
    for (const statement of statements) {
      // MySQL cannot prepare the statements for savepoints.
      if (statement.values.length === 0) [result] = await this.#connection.query(statement.numbered);
      else result = await execute(this.#connection, statement);
    }

    // A procedure returns its rows, and then its status.
    if (!Array.isArray(result)) return [];
    return (Array.isArray(result[0]) ? result[0] : result) as Result;
  }

  /** The server replaces what a connection's character set lacks with `?`, so such a connection reads bytes. */
  async readIntact<T>(read: () => Promise<T>): Promise<T> {
    const charset = await this.#resultCharset();
    if (charset === "utf8mb4") return read();

    // After an error, the caller closes the connection.
    await this.#connection.query("SET character_set_results = binary");
    const result = await read();
    await this.#connection.query(`SET character_set_results = ${charset}`);
    return result;
  }

  async #resultCharset(): Promise<string> {
    const { connection } = this.#connection;
    const known = resultCharsets.get(connection);
    if (known) return known;

    const [row] = (await execute(this.#connection, sql`SELECT @@character_set_results AS value`)) as Result;
    const charset = String(row?.value);
    resultCharsets.set(connection, charset);
    return charset;
  }

  async commit(statements: Statement[]): Promise<Result> {
    const result = await this.send(statements);
    const isIntact = isTrue(result[0]?.is_intact ?? true);
    if (isIntact && this.lifetime.failure) throw this.lifetime.failure;

    await this.#end("COMMIT");
    return result;
  }

  async rollBack(): Promise<void> {
    await this.#handle?.idle;
    await this.#end("ROLLBACK");
  }

  async #end(statement: string): Promise<void> {
    await this.#connection.query(statement);
    if (!this.#hadAutocommit) return;

    await this.#connection.query("SET autocommit = 1").catch(() => {
      this.close();
    });
  }

  release(): void {
    this.#detach()?.release();
  }

  close(): void {
    const connection = this.#detach();
    if (!connection) return;

    // mysql2 only half-closes the socket, and then waits for the server.
    connection.destroy();
    (privateMember("mysql2", connection, "connection.stream", "warn") as Socket | undefined)?.destroy();
    this.#handle?.failRunningStatement();
  }

  #detach(): PoolConnection | undefined {
    const connection = this.#borrowed;
    this.#borrowed = undefined;
    this.#isOver = true;
    this.lifetime.end();
    return connection;
  }
}

/**
 * Runs `work` in a transaction on a connection of the pool. It commits if `work` returns, and rolls back if it throws.
 * It also fails if the transaction ended early, for example by a deadlock whose error `work` has swallowed. After
 * `work` has ended, `tx` refuses all statements.
 */
export async function transaction<T>(pool: Pool, work: (tx: PoolConnection) => Promise<T>): Promise<T> {
  const session = new MysqlSession(pool);
  try {
    const result = await work(await session.begin([sql`SAVEPOINT postbox_transaction`]));
    session.lifetime.end();

    await session.commit([sql`RELEASE SAVEPOINT postbox_transaction`]).catch((cause: unknown) => {
      if (!isSavepointGone(cause) && !session.rolledBackBy) throw cause;
      throw new PostboxError("the transaction has ended early; hint: let its errors propagate, and run no DDL", {
        cause,
      });
    });
    session.release();
    return result;
  } catch (error) {
    session.lifetime.end();
    await abandon(session, error, TIMER_MS_MAX);
    throw error;
  }
}
