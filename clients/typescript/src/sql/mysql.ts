// postbox's statements on MySQL and MariaDB. They are those of the Rust crate.

import { EventEmitter } from "node:events";
import type { Connection, Pool, ResultSetHeader } from "mysql2/promise";
import { InvalidEventError, NotInstalledError, SequenceConflictError } from "../core/errors.js";
import { uuid7 } from "../core/ids.js";
import { privateMember } from "../core/private-members.js";
import { checkSize, contentTypeOf, type Row } from "../core/row.js";
import type { ScheduleRow } from "../core/schedule.js";
import { mysqlProtocol } from "../queue/mysql.js";
import { type LeasedRow, type Protocol, toMessage } from "../queue/protocol.js";
import { isInRepeat, MysqlHandle } from "../session/mysql-handle.js";
import type { Rehearsal } from "../session/rehearsal.js";
import { describe, errno, notInTransaction, sqlstate, translate, type SchemaPart } from "./failure.js";
import { AUTOCOMMIT, bytes, execute, IN_TRANSACTION, integer, text } from "./mysql-wire.js";
import { explainOwnerCheck, lacksOwnerCheck } from "./owner.js";
import { identifier, sql, type Statement } from "./statement.js";
import type { Guard, InOrder, OutboxRow, Store } from "./store.js";

/** The width of the outbox's text columns. */
const TEXT_CHARS_MAX = 1_000;
/** The errors for a missing privilege on a table or a column. */
const ACCESS_DENIED = new Set<unknown>([1142, 1143]);

export class MysqlStore implements Store<Connection> {
  readonly protocol: Protocol<Connection>;
  readonly #schema: Statement;
  readonly #payloadBytesMax: number;
  #mustCheckOwner: boolean;

  /** An application that names its schema shares that schema on purpose. */
  constructor(pool: Pool, schema: string | undefined, payloadBytesMax: number) {
    this.#schema = identifier(schema ?? "postbox", "`");
    this.#payloadBytesMax = payloadBytesMax;
    this.#mustCheckOwner = schema === undefined;
    this.protocol = mysqlProtocol(pool, this.#schema, schema !== undefined);
  }

  async publish(tx: Connection, rows: Row[]): Promise<string[]> {
    checkTransaction(tx);
    for (const row of rows) {
      checkSize(row, this.#payloadBytesMax);
      checkLengths(row);
    }

    // The event's first delivery has already published these events.
    if (isInRepeat(tx)) return rows.map((row) => row.eventId ?? uuid7());

    await this.#checkOwner(tx);
    await this.#lockAggregates(tx, rows);

    const ids: string[] = [];
    for (const row of rows) {
      await this.#useSeq(tx, row);
      const id = row.eventId ?? uuid7();
      await run(tx, "outbox", this.#insert(id, row));
      ids.push(id);
    }
    return ids;
  }

  /** Fails if the default outbox belongs to another database than the connection's, or if the check cannot run. */
  async #checkOwner(tx: Connection): Promise<void> {
    if (!this.#mustCheckOwner) return;

    try {
      await run(tx, "outbox", sql`CALL ${this.#schema}.check_owner(database(), NULL)`);
    } catch (error) {
      if (!lacksOwnerCheck(error)) throw explainOwnerCheck(error);
    }
    this.#mustCheckOwner = false;
  }

  /**
   * Comes before the INSERTs, so that each aggregate's ids are allocated in commit order. All libraries lock in the order
   * of the keys' bytes, so two batches cannot deadlock.
   */
  async #lockAggregates(tx: Connection, rows: Row[]): Promise<void> {
    const locking = rows.filter((row) => row.ordered !== false || row.aggregateSeq !== undefined);
    const names = new Set(locking.map((row) => aggregateName(row.aggregateType, row.aggregateId)));
    const sorted = Array.from(names).sort((one, other) => Buffer.compare(Buffer.from(one), Buffer.from(other)));

    for (const name of sorted) {
      const lock = sql`
        INSERT INTO ${this.#schema}.outbox_sequence (aggregate_key)
        VALUES (${aggregateKey(name)})
        ON DUPLICATE KEY UPDATE drawn = drawn`;
      await this.#lock(tx, lock);
    }
  }

  /** Runs a statement that locks an aggregate's row in `outbox_sequence`. */
  async #lock(tx: Connection, statement: Statement): Promise<void> {
    try {
      await run(tx, "outbox", statement);
    } catch (cause) {
      if (!ACCESS_DENIED.has(errno(cause))) throw cause;

      const grant = `GRANT SELECT, INSERT, UPDATE ON ${this.#schema.render(() => "")}.outbox_sequence TO this user`;
      const message = `${describe(cause)}; hint: ${grant}`;
      throw new NotInstalledError(message, { code: sqlstate(cause), cause });
    }
  }

  async #useSeq(tx: Connection, { aggregateType, aggregateId, aggregateSeq }: Row): Promise<void> {
    if (aggregateSeq === undefined) return;

    const key = aggregateKey(aggregateName(aggregateType, aggregateId));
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
    const key = aggregateKey(aggregateName(aggregateType, aggregateId));
    if (isInRepeat(tx)) return this.#peekSeq(tx, key);

    await this.#checkOwner(tx);

    const draw = sql`
      INSERT INTO ${this.#schema}.outbox_sequence (aggregate_key, drawn) VALUES (${key}, 1)
      ON DUPLICATE KEY UPDATE drawn = greatest(drawn, coalesce(published, 0)) + 1`;
    await this.#lock(tx, draw);
    const read = sql`
      SELECT CAST(drawn AS CHAR) AS value FROM ${this.#schema}.outbox_sequence WHERE aggregate_key = ${key} FOR UPDATE`;
    return BigInt(valueOf(await run(tx, "outbox", read)));
  }

  /** Returns the aggregate's next number without drawing it. */
  async #peekSeq(tx: Connection, key: Statement): Promise<bigint> {
    const peek = sql`
      SELECT CAST(coalesce(max(greatest(drawn, coalesce(published, 0))), 0) + 1 AS CHAR) AS value
      FROM ${this.#schema}.outbox_sequence
      WHERE aggregate_key = ${key}`;
    return BigInt(valueOf(await run(tx, "outbox", peek)));
  }

  async storeSchedule(tx: Connection, row: ScheduleRow): Promise<void> {
    checkTransaction(tx);
    checkSize(row, this.#payloadBytesMax);
    await this.#checkOwner(tx);

    const list = sql`${text(row.name)}, ${text(row.cron)}, ${text(row.eventType)}, ${text(row.json)}, ${text(row.zone)}`;
    await run(tx, "outbox", sql`CALL ${this.#schema}.store_schedule(${list})`);
  }

  async removeSchedule(tx: Connection, name: string): Promise<void> {
    checkTransaction(tx);
    await this.#checkOwner(tx);
    await run(tx, "outbox", sql`CALL ${this.#schema}.remove_schedule(${text(name)})`);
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

  async highestId(tx: Connection): Promise<string> {
    checkTransaction(tx);
    const statement = sql`
      SELECT CAST(coalesce(max(id), 0) AS CHAR) AS value
      FROM ${this.#schema}.outbox`;
    return valueOf(await run(tx, "outbox", statement));
  }

  /** Text is read as bytes, because the connection's character set may lack some characters. */
  async outboxAfter(tx: Connection, id: string): Promise<OutboxRow[]> {
    const statement = sql`
      SELECT id, event_id, aggregate_seq, schema_version, CAST(event_type AS BINARY) AS event_type,
        CAST(aggregate_type AS BINARY) AS aggregate_type, CAST(aggregate_id AS BINARY) AS aggregate_id,
        CAST(content_type AS BINARY) AS content_type, CAST(headers AS BINARY) AS headers,
        CAST(destination AS BINARY) AS destination, coalesce(CAST(payload AS BINARY), payload_binary) AS payload,
        timestampdiff(MICROSECOND, utc_timestamp(6), available_at) AS delay_us,
        timestampdiff(MICROSECOND, '1970-01-01 00:00:00', created_at) DIV 1000 AS created_at_ms
      FROM ${this.#schema}.outbox
      WHERE id > ${integer(BigInt(id))}
      ORDER BY id`;

    const rows = (await run(tx, "outbox", statement)) as (LeasedRow & { destination: Buffer | null })[];
    return rows.map((row) => ({
      id: String(row.id),
      delayMs: Math.max(Number(row.delay_us) / 1000, 0),
      createdAt: new Date(Number(row.created_at_ms)),
      event: { ...toMessage(row), destination: row.destination?.toString() ?? null },
    }));
  }

  isTransaction(tx: Connection): boolean {
    return (tx as { connection?: unknown } | undefined)?.connection instanceof EventEmitter && !isIdle(tx);
  }

  rehearsal(tx: Connection): Rehearsal<Connection> {
    checkTransaction(tx);
    let handle: MysqlHandle<Connection> | undefined;

    return {
      handle(lifetime) {
        handle = new MysqlHandle(tx, lifetime);
        return handle.tx;
      },
      async run(statement) {
        await handle?.idle;
        return tx.query(statement);
      },
    };
  }

  async #call(tx: Connection, part: SchemaPart, call: Statement): Promise<string> {
    checkTransaction(tx);
    return valueOf(await run(tx, part, sql`SELECT ${this.#schema}.${call} AS value`));
  }
}

/** Older releases of mysql2 do not keep the status. */
function isIdle(tx: Connection): boolean {
  const status = Number(privateMember("mysql2", tx, "connection.serverStatus", "ignore") ?? 0);
  return (status & (IN_TRANSACTION | AUTOCOMMIT)) === AUTOCOMMIT;
}

function checkTransaction(tx: Connection): void {
  // Only a connection of mysql2/promise wraps another one.
  if ("connection" in tx && !isIdle(tx)) return;
  throw notInTransaction("pass a connection of mysql2/promise after beginTransaction()");
}

async function run(connection: Connection, part: SchemaPart, statement: Statement): Promise<unknown> {
  try {
    return await execute(connection, statement);
  } catch (error) {
    throw translate(error, part);
  }
}

/** A function that returns `boolean` has the type TINYINT(1), which applications often read as a boolean. */
function valueOf(result: unknown): string {
  const [{ value }] = result as [{ value: Buffer | string | number | boolean }];
  return String(typeof value === "boolean" ? Number(value) : value);
}

function aggregateName(aggregateType: string, aggregateId: string): string {
  return `${aggregateType}\0${aggregateId}`;
}

function aggregateKey(name: string): Statement {
  return sql`unhex(sha2(${bytes(Buffer.from(name))}, 256))`;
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
