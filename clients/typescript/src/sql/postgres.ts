// postbox's statements on PostgreSQL, for every driver and ORM. Each has text parameters and one text column, `value`,
// so that no type parser or naming plugin changes what is stored or read.

import { PostboxError } from "../core/errors.js";
import type { Message } from "../core/event.js";
import type { Row } from "../core/row.js";
import { translate, type SchemaPart } from "./failure.js";
import { type PgPool, watchPool } from "./pg-pool.js";
import { identifier, sql, type Statement } from "./statement.js";
import type { Guard, InOrder, Lease, QueuedEvent, Store } from "./store.js";

export type Rows = readonly { value: string | null }[];

/** What differs between drivers and ORMs. */
export interface Adapter<Tx> {
  /** Runs the statement, or throws `NotInTransactionError` without a round trip. */
  query(tx: Tx, statement: Statement): Promise<Rows>;
  /** Runs a transaction without a timeout. It rolls back if `work` throws. */
  transaction<T>(work: (tx: Tx) => Promise<T>): Promise<T>;
  /** Whether `transaction` rejects if PostgreSQL answers COMMIT with a rollback. */
  checksCommit?: boolean;
  /** Runs the statement in a `READ COMMITTED` transaction of its own, if there is a shorter way than `transaction`. */
  queryAlone?(statement: Statement): Promise<Rows>;
  /** The pool underneath, if it can be reached. */
  pool?(): PgPool | undefined;
}

/** A `Message` as JSON holds it. */
type Wire<T extends Message> = Omit<T, "aggregateSeq" | "payload"> & Record<"aggregateSeq" | "payload", string | null>;

const MESSAGE_FIELDS = sql`'eventId', event_id, 'eventType', event_type, 'aggregateType', aggregate_type,
  'aggregateId', aggregate_id, 'aggregateSeq', aggregate_seq::text, 'schemaVersion', schema_version,
  'contentType', content_type`;

export class PostgresStore<Tx> implements Store<Tx> {
  readonly #adapter: Adapter<Tx>;
  readonly #schema: Statement;

  constructor(adapter: Adapter<Tx>, schema = "postbox") {
    this.#adapter = adapter;
    this.#schema = identifier(schema, '"');
  }

  async publish(tx: Tx, rows: Row[]): Promise<string[]> {
    const [first] = rows;
    const statement = first && rows.length === 1 ? this.#publishOne(first) : this.#publishMany(rows);
    return (await this.#query(tx, "outbox", statement)).map(valueOf);
  }

  /** Passes only the arguments that are set, because each costs time to plan. */
  #publishOne(row: Row): Statement {
    let list = sql`${row.aggregateType}::text, ${row.aggregateId}::text, ${row.eventType}::text`;
    if (row.json !== undefined) list = sql`${list}, ${row.json}::json`;
    if (row.binary) list = sql`${list}, payload_binary => decode(${row.binary.toString("base64")}, 'base64')`;
    if (Object.keys(row.headers).length > 0) list = sql`${list}, headers => ${JSON.stringify(row.headers)}::jsonb`;
    if (row.eventId) list = sql`${list}, event_id => ${row.eventId}::uuid`;
    if (row.aggregateSeq !== undefined) list = sql`${list}, aggregate_seq => ${row.aggregateSeq}::bigint`;
    if (row.schemaVersion !== 1) list = sql`${list}, schema_version => ${row.schemaVersion}::integer`;
    if (row.contentType) list = sql`${list}, content_type => ${row.contentType}::text`;
    if (row.destination) list = sql`${list}, destination => ${row.destination}::text`;
    if (row.delayMs !== undefined || row.availableAtMs !== undefined) {
      const at = availableAt(sql`${row.delayMs}::float8`, sql`${row.availableAtMs}::float8`);
      list = sql`${list}, available_at => ${at}`;
    }
    if (row.ordered) list = sql`${list}, ordered => true`;
    return sql`SELECT ${this.#schema}.publish(${list})::text AS value`;
  }

  /** One parameter holds all events. PostgreSQL calls a volatile function after it has sorted the rows. */
  #publishMany(rows: Row[]): Statement {
    const events = rows.map((row) => ({
      ...row,
      aggregateSeq: row.aggregateSeq?.toString(),
      binary: row.binary?.toString("base64"),
    }));
    return sql`
      SELECT ${this.#schema}.publish("aggregateType", "aggregateId", "eventType", e.json::json,
        decode(e.binary, 'base64'), headers, "eventId", "aggregateSeq", "schemaVersion", "contentType", destination,
        ${availableAt(sql`"delayMs"`, sql`"availableAtMs"`)}, ordered)::text AS value
      FROM ROWS FROM (json_to_recordset(${JSON.stringify(events)}::json) AS (
        "aggregateType" text, "aggregateId" text, "eventType" text, "json" text, "binary" text, headers jsonb,
        "eventId" uuid, "aggregateSeq" bigint, "schemaVersion" integer, "contentType" text, destination text,
        "delayMs" float8, "availableAtMs" float8, ordered boolean
      )) WITH ORDINALITY AS e
      ORDER BY ordinality`;
  }

  async nextSeq(tx: Tx, aggregateType: string, aggregateId: string): Promise<bigint> {
    return BigInt(await this.#call(tx, "outbox", sql`next_seq(${aggregateType}::text, ${aggregateId}::text)`));
  }

  async accept(tx: Tx, consumer: string, eventId: string): Promise<boolean> {
    return (await this.#call(tx, "inbox", sql`accept(${consumer}::text, ${eventId}::uuid)`)) === "true";
  }

  async acceptInOrder(tx: Tx, guard: Guard, eventId: string): Promise<InOrder> {
    return (await this.#call(tx, "inbox", sql`accept_in_order(${guardList(guard)}, ${eventId}::uuid)`)) as InOrder;
  }

  async acceptNewer(tx: Tx, guard: Guard): Promise<boolean> {
    return (await this.#call(tx, "inbox", sql`accept_newer(${guardList(guard)})`)) === "true";
  }

  async audit(tx: Tx, entity: string, id: string, action: string, data: string | undefined): Promise<void> {
    await this.#call(tx, "audit", sql`audit(${entity}::text, ${id}::text, ${action}::text, ${data}::json)`);
  }

  /** Returns the stored response if the request is a retry. */
  async beginRequest(tx: Tx, request: RequestKey, hash: string, patienceMs: number): Promise<string | undefined> {
    const statement = sql`
      SELECT json_build_array(replayed, coalesce(response::text, 'null'))::text AS value
      FROM ${this.#schema}.begin_request(${request.operation}::text, ${request.key}::text, ${hash}::text,
        ${request.tenant}::text, ${patienceMs}::float8 * interval '1 millisecond')`;
    const [row] = await this.#query(tx, "requests", statement);
    const [isReplayed, response] = JSON.parse(valueOf(row)) as [boolean, string];
    return isReplayed ? response : undefined;
  }

  async finishRequest(tx: Tx, { operation, key, tenant }: RequestKey, response: string): Promise<void> {
    const call = sql`finish_request(${operation}::text, ${key}::text, ${response}::json, ${tenant}::text)`;
    await this.#call(tx, "requests", call);
  }

  async published(tx: Tx): Promise<(Message & { destination: string | null })[]> {
    const statement = sql`
      SELECT json_build_object(${MESSAGE_FIELDS}, 'destination', destination,
        'headers', (SELECT coalesce(json_object_agg(h.key, h.value), '{}') FROM jsonb_each_text(headers::jsonb) h
                    WHERE h.value IS NOT NULL),
        'payload', encode(coalesce(convert_to(payload::text, 'UTF8'), payload_binary), 'base64'))::text AS value
      FROM ${this.#schema}.outbox WHERE txid = pg_current_xact_id() ORDER BY id`;
    return (await this.#query(tx, "outbox", statement)).map(messageOf<Message & { destination: string | null }>);
  }

  transaction<T>(work: (tx: Tx) => Promise<T>): Promise<T> {
    return this.#adapter.transaction(async (tx) => {
      const result = await work(tx);
      // If `work` swallowed an error, COMMIT would roll back and ORMs would report success. This statement fails.
      if (!this.#adapter.checksCommit) await this.#adapter.query(tx, sql`SELECT ''::text AS value`);
      return result;
    });
  }

  async take(consumer: string, max: number): Promise<Lease | undefined> {
    const rows = await this.#queryAlone(sql`
      SELECT json_build_object(${MESSAGE_FIELDS}, 'headers', headers, 'payload', encode(payload, 'base64'),
        'topic', topic, 'attempts', attempts, 'lease', lease)::text AS value
      FROM ${this.#schema}.take(${consumer}::text, ${max}::integer)`);
    let id: string | undefined;
    const events = rows.map(messageOf<QueuedEvent & { lease: string }>).map(({ lease, ...event }) => {
      id = lease;
      return event;
    });
    return id === undefined ? undefined : { id, events };
  }

  async complete(tx: Tx, lease: string): Promise<void> {
    await this.#call(tx, "queue", sql`complete(${lease}::uuid)`);
  }

  async fail(lease: string, error: string): Promise<void> {
    await this.#queryAlone(this.#select(sql`fail(${lease}::uuid, ${error}::text)`));
  }

  async defer(lease: string, seconds: number, reason: string): Promise<void> {
    await this.#queryAlone(this.#select(sql`defer(${lease}::uuid, ${seconds}::float8, ${reason}::text)`));
  }

  async watch(consumer: string, wake: (() => void) | undefined, stop: AbortSignal): Promise<void> {
    const pool = this.#adapter.pool?.();
    if (pool) await watchPool(pool, consumer, wake, stop);
  }

  #select(call: Statement): Statement {
    return sql`SELECT ${this.#schema}.${call}::text AS value`;
  }

  async #call(tx: Tx, part: SchemaPart, call: Statement): Promise<string> {
    return valueOf((await this.#query(tx, part, this.#select(call)))[0]);
  }

  async #query(tx: Tx, part: SchemaPart, statement: Statement): Promise<Rows> {
    try {
      return await this.#adapter.query(tx, statement);
    } catch (error) {
      throw translate(error, part);
    }
  }

  async #queryAlone(statement: Statement): Promise<Rows> {
    const adapter = this.#adapter;
    try {
      if (adapter.queryAlone) return await adapter.queryAlone(statement);
      return await adapter.transaction(async (tx) => {
        await adapter.query(tx, sql`SET TRANSACTION ISOLATION LEVEL READ COMMITTED`);
        return adapter.query(tx, statement);
      });
    } catch (error) {
      throw translate(error, "queue");
    }
  }
}

export interface RequestKey {
  operation: string;
  tenant: string;
  key: string;
}

function availableAt(delayMs: Statement, atMs: Statement): Statement {
  return sql`coalesce(clock_timestamp() + ${delayMs} * interval '1 millisecond', to_timestamp(${atMs} / 1000))`;
}

function guardList(guard: Guard): Statement {
  return sql`${guard.consumer}::text, ${guard.aggregateType}::text, ${guard.aggregateId}::text, ${guard.seq}::bigint`;
}

/** A missing result must not pass for "duplicate" or "done". */
function valueOf(row: Rows[number] | undefined): string {
  if (typeof row?.value === "string") return row.value;
  throw new PostboxError("the result of a statement lacks its column `value`; hint: let plugins pass raw results");
}

function messageOf<T extends Message>(row: Rows[number]): Omit<T, "aggregateSeq" | "payload"> & Message {
  const wire = JSON.parse(valueOf(row)) as Wire<T> & Wire<Message>;
  return {
    ...wire,
    aggregateSeq: wire.aggregateSeq === null ? null : BigInt(wire.aggregateSeq),
    payload: wire.payload === null ? null : Buffer.from(wire.payload, "base64"),
  };
}
