// The object that every asynchronous adapter's `createPostbox` returns.

import type { Id, OutgoingEvent } from "./core/event.js";
import { idText, toEventId } from "./core/ids.js";
import { type Row, toRow } from "./core/row.js";
import { type Schedule, toScheduleRow } from "./core/schedule.js";
import { toJson } from "./core/validate.js";
import { type Adapter, PostgresStore } from "./sql/postgres.js";
import { guardOf, inboxKey, type InOrder, type Position, type Store } from "./sql/store.js";
import { Consumer } from "./worker/consumer.js";
import type { ConsumerOptions } from "./worker/settings.js";

/** The settings of `createPostbox`. */
export interface PostboxOptions {
  /**
   * postbox's schema on PostgreSQL, its database on MySQL, or its table prefix on SQLite. The default is `postbox`. On
   * MySQL, the default refuses an outbox that belongs to another database than the pool's.
   */
  schema?: string | undefined;
}

/**
 * postbox in one database. Create it once and share it.
 *
 * Each method that takes `tx` runs in that transaction, and throws `NotInTransactionError` if it can tell that `tx` is
 * none. Roll the transaction back after any error.
 */
export class Postbox<Tx> {
  readonly #store: Store<Tx>;

  /** @internal */
  constructor(store: Store<Tx>) {
    this.#store = store;
  }

  /**
   * Writes the event to the outbox and returns its id. It is delivered if and only if the transaction commits.
   *
   * @throws InvalidEventError, PayloadTooLargeError or SequenceConflictError.
   * @example
   * await postbox.publish(tx, OrderPlaced.create({ id: 42n, total: 10n }, { headers: { tenant: "acme" } }));
   */
  async publish(tx: Tx, event: OutgoingEvent): Promise<string> {
    const [id] = await this.publishAll(tx, [event]);
    return id as string;
  }

  /** Publishes the events in order and returns their ids. On PostgreSQL, that takes one round trip. */
  async publishAll(tx: Tx, events: Iterable<OutgoingEvent>): Promise<string[]> {
    const rows: Row[] = [];
    for (const event of events) {
      const row = toRow(event);
      // Without a needless wait, the statement is sent before anything that the caller sends next, such as COMMIT.
      rows.push(row instanceof Promise ? await row : row);
    }
    return this.#store.publish(tx, rows);
  }

  /**
   * Returns the aggregate's next number for `aggregateSeq`, starting at 1. Other callers for the same aggregate wait
   * until the transaction ends, and a rollback frees the number.
   */
  async nextSeq(tx: Tx, aggregateType: string, aggregateId: Id): Promise<bigint> {
    return this.#store.nextSeq(tx, idText("aggregateType", aggregateType), idText("aggregateId", aggregateId));
  }

  /**
   * Adds the schedule, or replaces the one with the same name. It is safe to call at every start.
   *
   * @throws PostboxError with the code `PB012` if a field is invalid. For the payload, InvalidEventError or
   * PayloadTooLargeError.
   * @example
   * await postbox.storeSchedule(tx, { name: "nightly-report", cron: "0 3 * * *", eventType: "report.due" });
   */
  async storeSchedule(tx: Tx, schedule: Schedule): Promise<void> {
    await this.#store.storeSchedule(tx, toScheduleRow(schedule));
  }

  /** Removes the schedule, and does nothing if there is none. */
  async removeSchedule(tx: Tx, name: string): Promise<void> {
    await this.#store.removeSchedule(tx, name);
  }

  /**
   * Records an event id of any form in the consumer's inbox. Returns true if the event is new: apply it in the same
   * transaction. In a handler, do not pass the name of that handler's consumer, whose inbox already has the id.
   *
   * @throws InvalidIdError if the id is empty.
   */
  async once(tx: Tx, consumer: string, eventId: Id): Promise<boolean> {
    return this.#store.accept(tx, ...inboxKey(consumer, eventId));
  }

  /**
   * Deduplicates by sequence number, for consumers that need every event of an aggregate in order. Apply the event
   * only if the result is `apply`. After `gap`, nothing is recorded, so let the broker deliver the event again.
   *
   * @throws InvalidIdError if the number is missing or below 1, or SequenceConflictError if another event had it.
   */
  async acceptInOrder(tx: Tx, consumer: string, event: Position & { readonly eventId: Id }): Promise<InOrder> {
    return this.#store.acceptInOrder(tx, guardOf(consumer, event), toEventId(event.eventId));
  }

  /**
   * Records the event's number, and returns true if the consumer has seen none as great for the aggregate. Use it for
   * events that replace the whole state.
   *
   * @throws InvalidIdError if the number is missing.
   */
  async acceptNewer(tx: Tx, consumer: string, event: Position): Promise<boolean> {
    return this.#store.acceptNewer(tx, guardOf(consumer, event));
  }

  /**
   * Creates a consumer, which needs no option and no configuration. Register handlers on it, and call `run`.
   *
   * @example
   * await postbox.consumer("billing").on(OrderPlaced, bill).run();
   */
  consumer(name: string, options: ConsumerOptions = {}): Consumer<Tx> {
    return new Consumer(this.#store, name, options);
  }
}

/** postbox on PostgreSQL, which also has the audit trail, the middleware and the helper `published`. */
export class PostgresPostbox<Tx> extends Postbox<Tx> {
  /** @internal */
  readonly store: PostgresStore<Tx>;

  /** @internal */
  constructor(adapter: Adapter<Tx>, options: PostboxOptions) {
    const store = new PostgresStore(adapter, options.schema);
    super(store);
    this.store = store;
  }

  /** Appends an immutable entry to the audit trail. At commit, the transaction's first entry gets its event ids. */
  async audit(tx: Tx, entry: { entity: string; id: Id; action: string; data?: unknown }): Promise<void> {
    const data = entry.data === undefined ? undefined : toJson(entry.data);
    await this.store.audit(
      tx,
      idText("entity", entry.entity),
      idText("id", entry.id),
      idText("action", entry.action),
      data,
    );
  }
}
