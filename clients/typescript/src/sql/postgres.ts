// postbox's statements on PostgreSQL, for every driver and ORM. Each has text parameters and one text column, `value`,
// so that no type parser or naming plugin changes what is stored or read.

import type { Row } from "../core/row.js";
import type { ScheduleRow } from "../core/schedule.js";
import { postgresProtocol } from "../queue/postgres.js";
import type { Protocol } from "../queue/protocol.js";
import type { Lender } from "../session/beside.js";
import { guardCalls, type Lifetime } from "../session/lifetime.js";
import type { Loan } from "../session/loan.js";
import { guardNesting } from "../session/nesting.js";
import type { Rehearsal } from "../session/rehearsal.js";
import type { Session } from "../session/session.js";
import { translate, type SchemaPart } from "./failure.js";
import type { PgPool } from "./pg-pool.js";
import { identifier, sql, Statement, valueOf } from "./statement.js";
import type { Guard, InOrder, OutboxRow, PublishedEvent, Store } from "./store.js";

/** In a batch, a longer JSON payload is a parameter of its own, so that nobody has to escape and unescape it. */
const EMBEDDED_CHARS_MAX = 4_096;
/** This stays far below every driver's limit on parameters. */
const LARGE_TEXTS_MAX = 1_000;

export type Rows = readonly { value: string | null }[];

/** What differs between drivers and ORMs. */
export interface Adapter<Tx> {
  /** Runs the statement, or throws `NotInTransactionError` without a round trip. */
  query(tx: Tx, statement: Statement): Promise<Rows>;
  /** Tells an open transaction from a mock or a pool. */
  isTransaction(tx: Tx): boolean;
  /** Gives the loan a connection in autocommit mode. */
  connect(loan: Loan): Promise<void>;
  /**
   * Runs the ORM's transaction without a timeout, and gives the loan its connection. It rolls back if `work` throws.
   * `tx` obeys the loan's refusal. Without this function, `tx` is pg's client.
   */
  transaction?: (loan: Loan, work: (tx: Tx) => Promise<void>) => Promise<unknown>;
  /** Limits a transaction that a test has begun to `lifetime`. By default, its methods throw afterwards. */
  guard?(tx: Tx, lifetime: Lifetime): Tx;
  /** The methods of `tx` that nest a transaction. */
  nestsWith?: string[];
  /** Whether the ORM lets several nested transactions run at once. */
  nestsConcurrently?: boolean;
  /** The pool underneath, if it can be reached. */
  pool?(): PgPool | undefined;
  /** Set if the ORM hides its pool and the application has not passed it. It says how to pass the pool. */
  missingPoolHint?: string | undefined;
  /** The ORM's own pool, if it does not use pg's. */
  lender?(): Lender;
}

/** An `OutboxRow` as JSON holds it. */
type Wire = Omit<OutboxRow, "event" | "createdAt"> &
  Record<"createdAtMs", number> &
  Omit<PublishedEvent, "aggregateSeq" | "payload"> &
  Record<"aggregateSeq" | "payload", string | null>;

export class PostgresStore<Tx> implements Store<Tx> {
  readonly protocol: Protocol<Tx>;
  readonly #adapter: Adapter<Tx>;
  readonly #schema: Statement;

  constructor(adapter: Adapter<Tx>, schema = "postbox") {
    this.#adapter = adapter;
    this.#schema = identifier(schema, '"');
    this.protocol = postgresProtocol(adapter, this.#schema);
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

  /**
   * One parameter holds all events, apart from their large JSON payloads. PostgreSQL calls a volatile function after it
   * has sorted the rows.
   */
  #publishMany(rows: Row[]): Statement {
    const largeTexts: string[] = [];
    const events = rows.map((row) => {
      const event = { ...row, aggregateSeq: row.aggregateSeq?.toString(), binary: row.binary?.toString("base64") };
      const { json = "" } = row;
      if (json.length <= EMBEDDED_CHARS_MAX || largeTexts.length === LARGE_TEXTS_MAX) return event;

      largeTexts.push(json);
      return { ...event, json: undefined, largeIndex: largeTexts.length };
    });

    return sql`
      SELECT ${this.#schema}.publish("aggregateType", "aggregateId", "eventType",
        coalesce(e.json, (${textArray(largeTexts)})["largeIndex"])::json,
        decode(e.binary, 'base64'), headers, "eventId", "aggregateSeq", "schemaVersion", "contentType", destination,
        ${availableAt(sql`"delayMs"`, sql`"availableAtMs"`)}, coalesce(ordered, false))::text AS value
      FROM ROWS FROM (json_to_recordset(${JSON.stringify(events)}::json) AS (
        "aggregateType" text, "aggregateId" text, "eventType" text, "json" text, "largeIndex" integer, "binary" text,
        headers jsonb, "eventId" uuid, "aggregateSeq" bigint, "schemaVersion" integer, "contentType" text,
        destination text, "delayMs" float8, "availableAtMs" float8, ordered boolean
      )) WITH ORDINALITY AS e
      ORDER BY ordinality`;
  }

  async nextSeq(tx: Tx, aggregateType: string, aggregateId: string): Promise<bigint> {
    return BigInt(await this.#call(tx, "outbox", sql`next_seq(${aggregateType}::text, ${aggregateId}::text)`));
  }

  async storeSchedule(tx: Tx, { name, cron, eventType, json, zone }: ScheduleRow): Promise<void> {
    const call = sql`store_schedule(${name}::text, ${cron}::text, ${eventType}::text, ${json}::json, ${zone}::text)`;
    await this.#query(tx, "outbox", this.#select(call));
  }

  async removeSchedule(tx: Tx, name: string): Promise<void> {
    await this.#query(tx, "outbox", this.#select(sql`remove_schedule(${name}::text)`));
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

  /** Returns the stored response if the request is a retry. It fails with 55P03 while the original is running. */
  async beginRequest(tx: Tx, request: RequestKey, hash: string): Promise<string | undefined> {
    const statement = sql`
      SELECT json_build_array(replayed, coalesce(response::text, 'null'))::text AS value
      FROM ${this.#schema}.begin_request(${request.operation}::text, ${request.key}::text, ${hash}::text,
        ${request.tenant}::text, interval '1 millisecond')`;
    const [row] = await this.#query(tx, "requests", statement);
    const [isReplayed, response] = JSON.parse(valueOf(row)) as [boolean, string];
    return isReplayed ? response : undefined;
  }

  /** Stores the response, and commits. */
  async finishRequest(session: Session<Tx>, { operation, key, tenant }: RequestKey, response: string): Promise<void> {
    const call = sql`finish_request(${operation}::text, ${key}::text, ${response}::json, ${tenant}::text)`;
    // Sent alone, the response is a parameter, which stays out of the server's log.
    await session.send([this.#select(call)]);
    await session.commit([]);
  }

  async published(tx: Tx): Promise<PublishedEvent[]> {
    return (await this.#readOutbox(tx, sql`txid = pg_current_xact_id()`)).map((row) => row.event);
  }

  async highestId(tx: Tx): Promise<string> {
    const statement = sql`
      SELECT coalesce(max(id), 0)::text AS value
      FROM ${this.#schema}.outbox`;
    return valueOf((await this.#query(tx, "outbox", statement))[0]);
  }

  outboxAfter(tx: Tx, id: string): Promise<OutboxRow[]> {
    return this.#readOutbox(tx, sql`id > ${id}::bigint`);
  }

  async #readOutbox(tx: Tx, condition: Statement): Promise<OutboxRow[]> {
    const statement = sql`
      SELECT json_build_object('id', id::text, 'eventId', event_id, 'eventType', event_type,
        'aggregateType', aggregate_type, 'aggregateId', aggregate_id, 'aggregateSeq', aggregate_seq::text,
        'schemaVersion', schema_version, 'contentType', content_type, 'destination', destination,
        'delayMs', 1000 * greatest(extract(epoch FROM available_at) - extract(epoch FROM clock_timestamp()), 0),
        'createdAtMs', floor(1000 * extract(epoch FROM created_at)),
        'headers', (SELECT coalesce(json_object_agg(h.key, h.value), '{}') FROM jsonb_each_text(headers::jsonb) h
                    WHERE h.value IS NOT NULL),
        'payload', encode(coalesce(convert_to(payload::text, 'UTF8'), payload_binary), 'base64'))::text AS value
      FROM ${this.#schema}.outbox
      WHERE ${condition}
      ORDER BY id`;
    return (await this.#query(tx, "outbox", statement)).map(outboxRowOf);
  }

  isTransaction(tx: Tx): boolean {
    return Boolean(tx) && this.#adapter.isTransaction(tx);
  }

  rehearsal(tx: Tx): Rehearsal<Tx> {
    const adapter = this.#adapter;
    return {
      handle: (lifetime) =>
        guardNesting(adapter, adapter.guard?.(tx, lifetime) ?? guardCalls(tx as Tx & object, lifetime), lifetime),
      run: (text) => adapter.query(tx, new Statement([text])),
      // A holdable cursor runs its query at the commit. This one fails without needing the queue's functions.
      guard: {
        begin: (name) => `
          DECLARE ${name} NO SCROLL CURSOR WITH HOLD FOR
          SELECT current_setting('a handler must not commit its transaction')`,
        end: (name) => `CLOSE ${name}`,
      },
      checkDeferred: "SET CONSTRAINTS ALL IMMEDIATE",
    };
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
}

export interface RequestKey {
  operation: string;
  tenant: string;
  key: string;
}

function availableAt(delayMs: Statement, atMs: Statement): Statement {
  return sql`coalesce(clock_timestamp() + ${delayMs} * interval '1 millisecond', to_timestamp(${atMs} / 1000))`;
}

/** An array with one parameter for each text. */
function textArray(texts: string[]): Statement {
  const separators = texts.map((_, index) => (index < texts.length - 1 ? "::text, " : "::text"));
  return sql`ARRAY[${new Statement(["", ...separators], texts)}]::text[]`;
}

function guardList(guard: Guard): Statement {
  return sql`${guard.consumer}::text, ${guard.aggregateType}::text, ${guard.aggregateId}::text, ${guard.seq}::bigint`;
}

function outboxRowOf(row: Rows[number]): OutboxRow {
  const { id, delayMs, createdAtMs, ...wire } = JSON.parse(valueOf(row)) as Wire;
  const event = {
    ...wire,
    aggregateSeq: wire.aggregateSeq === null ? null : BigInt(wire.aggregateSeq),
    payload: wire.payload === null ? null : Buffer.from(wire.payload, "base64"),
  };
  return { id, delayMs, createdAt: new Date(createdAtMs), event };
}
