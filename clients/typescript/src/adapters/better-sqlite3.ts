// `postbox/better-sqlite3`: the outbox and the inbox on SQLite, with the statements of the Rust crate.

import type { Database, Statement } from "better-sqlite3";
import { InvalidIdError, SequenceConflictError } from "../core/errors.js";
import type { Id, OutgoingEvent } from "../core/event.js";
import { idText, toEventId, uuid7 } from "../core/ids.js";
import { checkSize, contentTypeOf, PAYLOAD_BYTES_MAX, type Row, toRow } from "../core/row.js";
import { noSchedules, type Schedule } from "../core/schedule.js";
import type { PostboxOptions } from "../postbox.js";
import { describe, notInstalled, notInTransaction } from "../sql/failure.js";
import { identifier } from "../sql/statement.js";
import { guardOf, inboxKey, type InOrder, type Position } from "../sql/store.js";

/** The times that the outbox accepts, in Unix milliseconds: the years 2001 to 5138. */
const MS_MIN = 1_000_000_000_000;
const MS_MAX = 99_999_999_999_999;
const PARTS = { outbox: "outbox", sequence: "outbox", inbox: "inbox", inbox_position: "inbox" } as const;

/**
 * postbox in one SQLite database. The methods are synchronous, and mean the same as those of `Postbox`. Call them
 * inside `db.transaction(..)`; elsewhere they throw `NotInTransactionError`.
 */
class SqlitePostbox {
  readonly #db: Database;
  readonly #prefix: string;
  readonly #payloadBytesMax: number;
  readonly #prepared = new Map<string, Statement>();

  /** @internal */
  constructor(db: Database, prefix: string, payloadBytesMax: number) {
    this.#db = db;
    this.#prefix = prefix;
    this.#payloadBytesMax = payloadBytesMax;
  }

  /** Writes the event to the outbox and returns its id. A typed event needs a synchronous validator. */
  publish(event: OutgoingEvent): string {
    return this.#insert(this.#check(event));
  }

  /** Publishes the events in order and returns their ids. */
  publishAll(events: Iterable<OutgoingEvent>): string[] {
    return Array.from(events, (event) => this.#check(event)).map((row) => this.#insert(row));
  }

  /** Returns the aggregate's next number for `aggregateSeq`, starting at 1. */
  nextSeq(aggregateType: string, aggregateId: Id): bigint {
    const draw = this.#prepare(
      "sequence",
      (table) => `INSERT INTO ${table} (aggregate_type, aggregate_id, drawn) VALUES (?, ?, 1)
        ON CONFLICT DO UPDATE SET drawn = max(drawn, published) + 1 RETURNING drawn`,
    );
    return draw.pluck().get(idText("aggregateType", aggregateType), idText("aggregateId", aggregateId)) as bigint;
  }

  /** Always throws, because schedules need PostgreSQL, MySQL or MariaDB. */
  readonly storeSchedule: (schedule: Schedule) => never = refuseSchedule;
  /** Always throws, as `storeSchedule` does. */
  readonly removeSchedule: (name: string) => never = refuseSchedule;

  /** Records an event id of any form in the consumer's inbox. Returns true if the event is new. */
  once(consumer: string, eventId: Id): boolean {
    const insert = this.#prepare(
      "inbox",
      (table) => `INSERT INTO ${table} (consumer, event_id) VALUES (?, ?) ON CONFLICT DO NOTHING`,
    );
    return insert.run(...inboxKey(consumer, eventId)).changes === 1;
  }

  /** Deduplicates by sequence number. Apply the event only if the result is `apply`. */
  acceptInOrder(consumer: string, event: Position & { readonly eventId: Id }): InOrder {
    const guard = { ...guardOf(consumer, event), eventId: toEventId(event.eventId) };
    const { aggregateType, aggregateId, seq, eventId } = guard;
    if (seq < 1n) {
      throw new InvalidIdError(`the sequence number is ${seq}; hint: number events from 1`, { code: "PB005" });
    }
    const last = this.#prepare(
      "inbox_position",
      (table) => `SELECT seq, lower(event_id) AS id FROM ${table}
        WHERE (consumer, aggregate_type, aggregate_id) = (:consumer, :aggregateType, :aggregateId)`,
    ).get(guard) as { seq: bigint; id: string | null } | undefined;
    if (last?.seq === seq && last.id !== null && last.id !== eventId) {
      const problem = `${aggregateType}/${aggregateId} has two events numbered ${seq}: ${last.id} and ${eventId}`;
      throw new SequenceConflictError(problem, { code: "23505" });
    }
    if (last && last.seq >= seq) return "duplicate";
    if (seq > 1n && last?.seq !== seq - 1n) return "gap";
    this.#prepare(
      "inbox_position",
      (table) => `INSERT OR REPLACE INTO ${table} VALUES (:consumer, :aggregateType, :aggregateId, :seq, :eventId)`,
    ).run(guard);
    return "apply";
  }

  /** Records the event's number, and returns true if the consumer has seen none as great for the aggregate. */
  acceptNewer(consumer: string, event: Position): boolean {
    const upsert = this.#prepare(
      "inbox_position",
      (table) => `INSERT INTO ${table} AS p VALUES (:consumer, :aggregateType, :aggregateId, :seq, NULL)
        ON CONFLICT DO UPDATE SET seq = excluded.seq, event_id = NULL WHERE p.seq < excluded.seq`,
    );
    return upsert.run(guardOf(consumer, event)).changes === 1;
  }

  #check(event: OutgoingEvent): Row {
    const row = toRow(event);
    if (row instanceof Promise) {
      row.catch(() => undefined);
      throw new TypeError("the event's validator is asynchronous, but a transaction of better-sqlite3 cannot wait");
    }
    checkSize(row, this.#payloadBytesMax);
    return row;
  }

  #insert(row: Row): string {
    const insert = this.#prepare(
      "outbox",
      (table) => `INSERT INTO ${table} (event_id, aggregate_type, aggregate_id, aggregate_seq, event_type,
          schema_version, payload, payload_binary, content_type, headers, destination, available_at)
        VALUES (:eventId, :aggregateType, :aggregateId, :aggregateSeq, :eventType, :schemaVersion, :json, :binary,
          :contentType, :headers, :destination,
          min(coalesce(:delayMs + round((julianday('now') - 2440587.5) * 86400000), :availableAtMs), ${MS_MAX}))`,
    );
    const eventId = row.eventId ?? uuid7();
    // A time before 2001 means "at once".
    const availableAtMs = (row.availableAtMs ?? 0) < MS_MIN ? null : row.availableAtMs;
    try {
      insert.run({
        ...row,
        eventId,
        availableAtMs,
        contentType: contentTypeOf(row),
        headers: JSON.stringify(row.headers),
      });
      return eventId;
    } catch (cause) {
      // The only other trigger that refuses a row checks the column `id`, which the statement omits.
      if ((cause as { code?: string }).code !== "SQLITE_CONSTRAINT_TRIGGER" || row.aggregateSeq === undefined)
        throw cause;
      throw new SequenceConflictError(describe(cause), { code: "23505", cause });
    }
  }

  #prepare(name: keyof typeof PARTS, sql: (table: string) => string): Statement {
    if (!this.#db.inTransaction) throw notInTransaction("call this inside db.transaction(..)");
    const table = `${this.#prefix}_${name}`;
    const text = sql(identifier(table, '"').numbered);
    try {
      return this.#prepared.getOrInsertComputed(text, () => this.#db.prepare(text).safeIntegers());
    } catch (cause) {
      // SQLite has no error code for a missing table.
      if (this.#db.prepare("SELECT 1 FROM pragma_table_info(?)").get(table)) throw cause;
      throw notInstalled(PARTS[name], describe(cause), undefined, cause);
    }
  }
}

export type { SqlitePostbox };

/**
 * Creates postbox for a database of better-sqlite3.
 *
 * @param options.payloadBytesMax The largest payload, to match your broker. The default is 983,616.
 */
export function createPostbox(
  db: Database,
  options: PostboxOptions & { payloadBytesMax?: number | undefined } = {},
): SqlitePostbox {
  return new SqlitePostbox(db, options.schema ?? "postbox", options.payloadBytesMax ?? PAYLOAD_BYTES_MAX);
}

function refuseSchedule(): never {
  throw noSchedules("SQLite");
}
