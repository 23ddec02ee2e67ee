// postbox's statements on MySQL and MariaDB, which have no `publish` function. They are those of the Rust crate.

import type { Connection, Pool, PoolConnection, ResultSetHeader } from "mysql2/promise";
import { InvalidEventError, PostboxError, SequenceConflictError } from "../core/errors.js";
import { uuid7 } from "../core/ids.js";
import { checkSize, contentTypeOf, type Row } from "../core/row.js";
import { notInTransaction, translate, type SchemaPart } from "./failure.js";
import { identifier, sql, type Statement } from "./statement.js";
import type { Guard, InOrder, Lease, Store } from "./store.js";

/** The width of the outbox's text columns. */
const TEXT_CHARS_MAX = 1_000;
/** Bits of the status that the server sends with each reply. */
const IN_TRANSACTION = 1;
const AUTOCOMMIT = 2;

/** Every column is read as text or bytes, whatever the options of the pool are. */
const READ_OPTIONS = { rowsAsArray: false, nestTables: false, supportBigNumbers: true, bigNumberStrings: true };

type Taken = Record<"lease" | "event_id" | "event_type" | "aggregate_type" | "aggregate_id", Buffer | string> &
  Record<"schema_version" | "content_type" | "headers" | "topic" | "attempts", Buffer | string> & {
    aggregate_seq: string | null;
    payload: Buffer | null;
  };

export class MysqlStore implements Store<Connection> {
  readonly #pool: Pool;
  readonly #schema: Statement;
  readonly #payloadBytesMax: number;

  constructor(pool: Pool, schema: string, payloadBytesMax: number) {
    this.#pool = pool;
    this.#schema = identifier(schema, "`");
    this.#payloadBytesMax = payloadBytesMax;
  }

  async publish(tx: Connection, rows: Row[]): Promise<string[]> {
    checkTransaction(tx);
    for (const row of rows) {
      checkSize(row, this.#payloadBytesMax);
      checkLengths(row);
    }
    const ids: string[] = [];
    for (const row of rows) {
      // The lock comes before the INSERT, so that the aggregate's ids are allocated in commit order.
      if (row.ordered || row.aggregateSeq !== undefined) await this.#lock(tx, row);
      const id = row.eventId ?? uuid7();
      await run(tx, "outbox", this.#insert(id, row));
      ids.push(id);
    }
    return ids;
  }

  async #lock(tx: Connection, { aggregateType, aggregateId, aggregateSeq }: Row): Promise<void> {
    const key = aggregateKey(aggregateType, aggregateId);
    const lock = sql`
      INSERT INTO ${this.#schema}.outbox_sequence (aggregate_key) VALUES (${key})
      ON DUPLICATE KEY UPDATE drawn = drawn`;
    await run(tx, "outbox", lock);
    if (aggregateSeq === undefined) return;
    const use = sql`
      UPDATE ${this.#schema}.outbox_sequence SET published = ${integer(aggregateSeq)}
      WHERE aggregate_key = ${key} AND (published IS NULL OR published < ${integer(aggregateSeq)})`;
    if (((await run(tx, "outbox", use)) as ResultSetHeader).affectedRows === 1) return;
    throw new SequenceConflictError(
      `${aggregateType}/${aggregateId} has had an event with aggregate_seq ${aggregateSeq} or a greater one; ` +
        "hint: roll back, reload the aggregate and retry",
      { code: "23000" },
    );
  }

  #insert(id: string, row: Row): Statement {
    const start = row.delayMs === undefined ? sql`TIMESTAMP '1970-01-01 00:00:00.000000'` : sql`utc_timestamp(6)`;
    const ms = row.delayMs ?? row.availableAtMs;
    // A time after the year 9999 would become NULL in a lax sql_mode, and the event would be delivered at once.
    return sql`
      INSERT INTO ${this.#schema}.outbox (event_id, aggregate_type, aggregate_id, aggregate_seq, event_type,
        schema_version, payload, payload_binary, content_type, headers, destination, available_at)
      VALUES (${id}, ${text(row.aggregateType)}, ${text(row.aggregateId)}, ${integer(row.aggregateSeq)},
        ${text(row.eventType)}, ${integer(row.schemaVersion)}, ${text(row.json)}, ${bytes(row.binary)},
        ${text(contentTypeOf(row))}, ${text(JSON.stringify(row.headers))}, ${text(row.destination)},
        ${start} + INTERVAL least(${integer(ms)} * 1000, timestampdiff(MICROSECOND, ${start}, '9999-12-31 00:00:00'))
          MICROSECOND)`;
  }

  async nextSeq(tx: Connection, aggregateType: string, aggregateId: string): Promise<bigint> {
    checkTransaction(tx);
    const key = aggregateKey(aggregateType, aggregateId);
    const draw = sql`
      INSERT INTO ${this.#schema}.outbox_sequence (aggregate_key, drawn) VALUES (${key}, 1)
      ON DUPLICATE KEY UPDATE drawn = greatest(drawn, coalesce(published, 0)) + 1`;
    await run(tx, "outbox", draw);
    const read = sql`
      SELECT CAST(drawn AS CHAR) AS value FROM ${this.#schema}.outbox_sequence WHERE aggregate_key = ${key} FOR UPDATE`;
    return BigInt(valueOf(await run(tx, "outbox", read)));
  }

  async accept(tx: Connection, consumer: string, eventId: string): Promise<boolean> {
    return (await this.#call(tx, "inbox", sql`accept(${text(consumer)}, ${eventId})`)) === "1";
  }

  async acceptInOrder(tx: Connection, guard: Guard, eventId: string): Promise<InOrder> {
    try {
      return (await this.#call(tx, "inbox", sql`accept_in_order(${guardList(guard)}, ${eventId})`)) as InOrder;
    } catch (cause) {
      const { sqlState, errno, message } = cause as Error & { sqlState?: string; errno?: number };
      throw errno === 1062 ? new SequenceConflictError(message, { code: sqlState, cause }) : cause;
    }
  }

  async acceptNewer(tx: Connection, guard: Guard): Promise<boolean> {
    return (await this.#call(tx, "inbox", sql`accept_newer(${guardList(guard)})`)) === "1";
  }

  transaction<T>(work: (tx: Connection) => Promise<T>): Promise<T> {
    return transaction(this.#pool, work);
  }

  async take(consumer: string, max: number): Promise<Lease | undefined> {
    const results = await this.#alone(sql`CALL ${this.#schema}.take(${text(consumer)}, ${integer(max)})`);
    const rows = (Array.isArray(results) ? results[0] : []) as Taken[];
    const events = rows.map((row) => ({
      eventId: String(row.event_id),
      eventType: String(row.event_type),
      aggregateType: String(row.aggregate_type),
      aggregateId: String(row.aggregate_id),
      aggregateSeq: row.aggregate_seq === null ? null : BigInt(row.aggregate_seq),
      schemaVersion: Number(row.schema_version),
      contentType: String(row.content_type),
      headers: JSON.parse(String(row.headers)) as Record<string, string>,
      payload: row.payload,
      topic: String(row.topic),
      attempts: Number(row.attempts),
    }));
    return rows[0] && { id: String(rows[0].lease), events };
  }

  async complete(tx: Connection, lease: string): Promise<void> {
    await this.#call(tx, "queue", sql`complete(${lease})`);
  }

  async fail(lease: string, error: string): Promise<void> {
    await this.#alone(sql`SELECT ${this.#schema}.fail(${lease}, ${text(error)})`);
  }

  async defer(lease: string, seconds: number, reason: string): Promise<void> {
    await this.#alone(sql`SELECT ${this.#schema}.defer(${lease}, ${seconds}, ${text(reason)})`);
  }

  /** MySQL has no notifications, and mysql2's pool drops lost connections by itself. */
  watch(): Promise<void> {
    return Promise.resolve();
  }

  async #call(tx: Connection, part: SchemaPart, call: Statement): Promise<string> {
    checkTransaction(tx);
    return valueOf(await run(tx, part, sql`SELECT ${this.#schema}.${call} AS value`));
  }

  async #alone(statement: Statement): Promise<unknown> {
    const connection = await this.#pool.getConnection();
    try {
      const result = await run(connection, "queue", statement);
      // The server's default may be to leave a transaction open.
      if (!((statusOf(connection) ?? 0) & AUTOCOMMIT)) await connection.commit();
      return result;
    } finally {
      connection.release();
    }
  }
}

/**
 * Runs `work` in a transaction on a connection of the pool. It commits if `work` returns, and rolls back if it throws.
 * It also fails if the transaction ended early, for example by a deadlock whose error `work` has swallowed.
 */
export async function transaction<T>(pool: Pool, work: (tx: PoolConnection) => Promise<T>): Promise<T> {
  const tx = await pool.getConnection();
  let restore = false;
  try {
    const [begun] = await tx.query<ResultSetHeader>("START TRANSACTION");
    // A deadlock ends the transaction, and each later statement of `work` would then commit on its own.
    restore = (begun.serverStatus & AUTOCOMMIT) !== 0;
    if (restore) await tx.query("SET autocommit = 0");
    await tx.query("SAVEPOINT postbox_transaction");
    const result = await work(tx);
    await tx.query("RELEASE SAVEPOINT postbox_transaction").catch((cause: unknown) => {
      if ((cause as { errno?: number }).errno !== 1305) throw cause;
      throw new PostboxError("the transaction has ended early; hint: let its errors propagate, and run no DDL", {
        cause,
      });
    });
    await tx.commit();
    await giveBack(tx, restore ? ["SET autocommit = 1"] : []);
    return result;
  } catch (error) {
    await giveBack(tx, restore ? ["ROLLBACK", "SET autocommit = 1"] : ["ROLLBACK"]);
    throw error;
  }
}

/** A connection in an unknown state must not return to the pool. */
async function giveBack(connection: PoolConnection, statements: string[]): Promise<void> {
  try {
    for (const statement of statements) await connection.query(statement);
    connection.release();
  } catch {
    connection.destroy();
  }
}

/** Older releases of mysql2 do not keep the status. */
function statusOf(tx: Connection): number | undefined {
  return (tx as { connection?: { serverStatus?: number } }).connection?.serverStatus;
}

function checkTransaction(tx: Connection): void {
  const isIdle = ((statusOf(tx) ?? 0) & (IN_TRANSACTION | AUTOCOMMIT)) === AUTOCOMMIT;
  // Only a connection of mysql2/promise wraps another one.
  if ("connection" in tx && !isIdle) return;
  throw notInTransaction("pass a connection of mysql2/promise after beginTransaction()");
}

async function run(connection: Connection, part: SchemaPart, statement: Statement): Promise<unknown> {
  try {
    return (await connection.execute({ sql: statement.render(() => "?"), ...READ_OPTIONS }, [...statement.values]))[0];
  } catch (error) {
    throw translate(error, part);
  }
}

/** A function that returns `boolean` has the type TINYINT(1), which applications often read as a boolean. */
function valueOf(result: unknown): string {
  const [{ value }] = result as [{ value: Buffer | string | number | boolean }];
  return String(typeof value === "boolean" ? Number(value) : value);
}

/** Text and bytes travel as base64, because a connection with another character set would corrupt them. */
function bytes(value: Buffer | undefined): Statement {
  return sql`from_base64(${value?.toString("base64")})`;
}

function text(value: string | undefined): Statement {
  return sql`CONVERT(${bytes(value === undefined ? undefined : Buffer.from(value))} USING utf8mb4)`;
}

function integer(value: number | bigint | undefined): Statement {
  return sql`CAST(${value} AS SIGNED)`;
}

function aggregateKey(aggregateType: string, aggregateId: string): Statement {
  return sql`unhex(sha2(${bytes(Buffer.from(`${aggregateType}\0${aggregateId}`))}, 256))`;
}

function guardList(guard: Guard): Statement {
  return sql`${text(guard.consumer)}, ${text(guard.aggregateType)}, ${text(guard.aggregateId)}, ${integer(guard.seq)}`;
}

function checkLengths(row: Row): void {
  for (const field of ["aggregateType", "aggregateId", "eventType", "contentType", "destination"] as const) {
    const chars = Array.from(row[field] ?? "").length;
    if (chars > TEXT_CHARS_MAX) {
      throw new InvalidEventError(`${field} has ${chars} characters, over the limit of ${TEXT_CHARS_MAX}`);
    }
  }
}
