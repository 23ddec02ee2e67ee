// What the API needs from a database. `postgres.ts` and `mysql.ts` implement it.

import { InvalidIdError } from "../core/errors.js";
import type { Id, Message } from "../core/event.js";
import { idText, seqOf, toEventId } from "../core/ids.js";
import type { Row } from "../core/row.js";
import type { ScheduleRow } from "../core/schedule.js";
import type { Protocol } from "../queue/protocol.js";
import type { Rehearsal } from "../session/rehearsal.js";

/** What `acceptInOrder` found: the event is next, was already applied, or must wait for an earlier one. */
export type InOrder = "apply" | "duplicate" | "gap";

/** An event's place in its aggregate. A decoded {@link Message} fits. */
export interface Position {
  readonly aggregateType: string;
  readonly aggregateId: Id;
  /** `null` is an error, because the producer must number its events. */
  readonly aggregateSeq: number | bigint | null;
}

/** An event from the receive queue. */
export interface QueuedEvent extends Message {
  /** The topic, subject or queue that the message was read from. */
  readonly topic: string;
  /** The number of earlier attempts that failed. */
  readonly attempts: number;
  /** When the event was written to the outbox. For a broker's message, it is the message's time, or else its arrival. */
  readonly publishedAt: Date;
  /** Whether the event comes from a backfill, such as `postbox consumers add NAME --since TIME`, or from a rebuild. */
  readonly isBackfill: boolean;
}

/** An event read back from the outbox. */
export interface PublishedEvent extends Message {
  /** The event's own destination, if it has one. */
  readonly destination: string | null;
}

export interface OutboxRow {
  id: string;
  /** What is left of the event's delay, on the database's clock. */
  delayMs: number;
  createdAt: Date;
  event: PublishedEvent;
}

/** A checked `Position` of one consumer. */
export interface Guard {
  consumer: string;
  aggregateType: string;
  aggregateId: string;
  seq: bigint;
}

export function guardOf(consumer: string, position: Position): Guard {
  return {
    consumer: idText("the consumer", consumer, InvalidIdError),
    aggregateType: idText("aggregateType", position.aggregateType, InvalidIdError),
    aggregateId: idText("aggregateId", position.aggregateId, InvalidIdError),
    seq: seqOf(position.aggregateSeq, InvalidIdError),
  };
}

/** The consumer, and the UUID that its inbox stores for the event. */
export function inboxKey(consumer: string, eventId: Id): [consumer: string, eventId: string] {
  return [idText("the consumer", consumer, InvalidIdError), toEventId(eventId)];
}

/** Each method that takes a transaction refuses anything else. */
export interface Store<Tx> {
  publish(tx: Tx, rows: Row[]): Promise<string[]>;
  nextSeq(tx: Tx, aggregateType: string, aggregateId: string): Promise<bigint>;
  storeSchedule(tx: Tx, row: ScheduleRow): Promise<void>;
  removeSchedule(tx: Tx, name: string): Promise<void>;
  accept(tx: Tx, consumer: string, eventId: string): Promise<boolean>;
  acceptInOrder(tx: Tx, guard: Guard, eventId: string): Promise<InOrder>;
  acceptNewer(tx: Tx, guard: Guard): Promise<boolean>;
  highestId(tx: Tx): Promise<string>;
  outboxAfter(tx: Tx, id: string): Promise<OutboxRow[]>;
  rehearsal(tx: Tx): Rehearsal<Tx>;

  /** Tells an open transaction from a mock or a pool, without a statement. */
  isTransaction(tx: Tx): boolean;
  readonly protocol: Protocol<Tx>;
}
