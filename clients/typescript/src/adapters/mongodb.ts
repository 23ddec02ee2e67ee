// `postbox/mongodb`: the outbox and the inbox on MongoDB. The relay and the other libraries share these documents.
//
// Only types come from the driver. It refuses BSON classes of another major version, which an application can have
// beside its own, so the documents hold plain JavaScript values.

import type { ClientSession, Collection, Db } from "mongodb";
import type { Id, OutgoingEvent } from "../core/event.js";
import { uuid7 } from "../core/ids.js";
import { checkSize, PAYLOAD_BYTES_MAX, type Row, toRow } from "../core/row.js";
import { noSchedules, type Schedule } from "../core/schedule.js";
import { notInTransaction } from "../sql/failure.js";
import { inboxKey } from "../sql/store.js";

/** The latest `available_at`, as on MySQL. BSON holds later times, but many date types end with the year 9999. */
const AVAILABLE_AT_MS_MAX = Date.UTC(9999, 11, 31);

interface OutboxDocument {
  _id: string;
  aggregate_type: string;
  aggregate_id: string;
  event_type: string;
  /** The driver writes an integer of this range as int32. */
  schema_version: number;
  /** The driver writes every `bigint` as int64. */
  aggregate_seq?: bigint;
  /** JSON text, or bytes, which the driver writes as binary of subtype 0. */
  payload?: string | Buffer;
  content_type?: string;
  destination?: string;
  /** JSON text, because a header's name may contain `.` or `$`. */
  headers: string;
  created_at: Date;
  available_at?: Date;
}

interface InboxDocument {
  /** MongoDB compares subdocuments field by field, so the order of these two must never change. */
  _id: { consumer: string; event_id: string };
  received_at: Date;
}

/**
 * postbox in one MongoDB database. Create it once and share it.
 *
 * Each method runs in the session's transaction, and throws `NotInTransactionError` if the session has none. The
 * driver's errors pass unchanged. Let them propagate, so that `withTransaction` can retry the transient ones.
 */
class MongoPostbox {
  readonly #outbox: Collection<OutboxDocument>;
  readonly #inbox: Collection<InboxDocument>;
  readonly #payloadBytesMax: number;

  /** @internal */
  constructor(outbox: Collection<OutboxDocument>, inbox: Collection<InboxDocument>, payloadBytesMax: number) {
    this.#outbox = outbox;
    this.#inbox = inbox;
    this.#payloadBytesMax = payloadBytesMax;
  }

  /**
   * Writes the event to the outbox and returns its id. It is delivered if and only if the transaction commits.
   *
   * A delay counts from this host's clock. `aggregateSeq` is stored unchecked. `ordered` has no effect, because the
   * change stream always has commit order.
   *
   * @throws InvalidEventError or PayloadTooLargeError.
   * @example
   * await session.withTransaction(() => postbox.publish(session, OrderPlaced.create({ id: 42n, total: 10n })));
   */
  async publish(session: ClientSession, event: OutgoingEvent): Promise<string> {
    const [id] = await this.publishAll(session, [event]);
    return id as string;
  }

  /** Publishes the events in order with one `insertMany`, and returns their ids. If one is invalid, none is written. */
  async publishAll(session: ClientSession, events: Iterable<OutgoingEvent>): Promise<string[]> {
    const rows: Row[] = [];
    for (const event of events) {
      const row = toRow(event);
      rows.push(row instanceof Promise ? await row : row);
    }
    // This check follows the validators, because the transaction can end while one of them waits.
    checkTransaction(session);
    for (const row of rows) checkSize(row, this.#payloadBytesMax);
    const nowMs = Date.now();
    const documents = rows.map((row) => toDocument(row, nowMs));
    // The driver refuses an empty batch.
    if (documents.length > 0) await this.#outbox.insertMany(documents, { session, ordered: true });
    return documents.map((document) => document._id);
  }

  /** Always throws, because schedules need PostgreSQL, MySQL or MariaDB. */
  readonly storeSchedule: (session: ClientSession, schedule: Schedule) => never = refuseSchedule;
  /** Always throws, as `storeSchedule` does. */
  readonly removeSchedule: (session: ClientSession, name: string) => never = refuseSchedule;

  /**
   * Records an event id of any form in the consumer's inbox. Returns true if the event is new: apply it in the same
   * transaction. If a concurrent transaction has recorded the id, the driver throws a write conflict, which
   * `withTransaction` retries.
   *
   * @throws InvalidIdError if the id is empty.
   */
  async once(session: ClientSession, consumer: string, eventId: Id): Promise<boolean> {
    const [name, id] = inboxKey(consumer, eventId);
    checkTransaction(session);
    // An insert would not do, because a duplicate key aborts the transaction.
    const { upsertedCount } = await this.#inbox.updateOne(
      { _id: { consumer: name, event_id: id } },
      { $setOnInsert: { received_at: new Date() } },
      { session, upsert: true },
    );
    return upsertedCount === 1;
  }
}

export type { MongoPostbox };

/**
 * Creates postbox for a database of the `mongodb` driver. A transaction is a session of the same client, inside
 * `withTransaction(..)` or after `startTransaction()`.
 *
 * @param options.outboxCollection The collection that the relay reads. The default is `outbox`.
 * @param options.inboxCollection The collection of `once`. The default is `postbox_inbox`.
 * @param options.payloadBytesMax The largest payload, to match your broker. The default is 983,616.
 */
export function createPostbox(
  db: Db,
  options: {
    outboxCollection?: string | undefined;
    inboxCollection?: string | undefined;
    payloadBytesMax?: number | undefined;
  } = {},
): MongoPostbox {
  if (!("collection" in db)) throw new TypeError("postbox needs a MongoDB database; hint: pass client.db(..)");
  return new MongoPostbox(
    db.collection(options.outboxCollection ?? "outbox"),
    db.collection(options.inboxCollection ?? "postbox_inbox"),
    options.payloadBytesMax ?? PAYLOAD_BYTES_MAX,
  );
}

function refuseSchedule(): never {
  throw noSchedules("MongoDB");
}

/** Plain JavaScript can pass anything, and without a session the driver would commit the write on its own. */
function checkTransaction(session: Partial<ClientSession> | undefined): void {
  if (!session?.inTransaction?.()) throw notInTransaction("pass the session inside session.withTransaction(..)");
}

/** An unset field is left out, because the driver would write `undefined` as null. */
function toDocument(row: Row, nowMs: number): OutboxDocument {
  const payload = row.binary ?? row.json;
  const availableAtMs = row.availableAtMs ?? nowMs + (row.delayMs ?? 0);
  return {
    _id: row.eventId ?? uuid7(),
    aggregate_type: row.aggregateType,
    aggregate_id: row.aggregateId,
    event_type: row.eventType,
    schema_version: row.schemaVersion | 0, // the driver would write -0 as a double
    ...(row.aggregateSeq !== undefined && { aggregate_seq: row.aggregateSeq }),
    ...(payload !== undefined && { payload }),
    ...(row.contentType !== undefined && { content_type: row.contentType }),
    ...(row.destination !== undefined && { destination: row.destination }),
    headers: JSON.stringify(row.headers),
    created_at: new Date(nowMs),
    ...(availableAtMs > nowMs && { available_at: new Date(Math.min(availableAtMs, AVAILABLE_AT_MS_MAX)) }),
  };
}
