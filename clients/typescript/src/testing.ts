// `postbox/testing`: tests of producers and handlers that need no relay, broker or queue.

import type { Message, OutgoingEvent } from "./core/event.js";
import { uuid7 } from "./core/ids.js";
import { contentTypeOf, toRow } from "./core/row.js";
import type { PostgresPostbox } from "./postbox.js";
import type { Worker } from "./worker/worker.js";

/** An event read back from the outbox. */
export interface PublishedEvent extends Message {
  /** The event's own destination, if it has one. */
  readonly destination: string | null;
}

/** Returns the events that the transaction has published so far, in order. The role needs `SELECT` on the outbox. */
export function published<Tx>(postbox: PostgresPostbox<Tx>, tx: NoInfer<Tx>): Promise<PublishedEvent[]> {
  return postbox.store.published(tx);
}

/**
 * Runs the worker's middleware and handler in your transaction, as if the event had been published and received. It
 * throws what the handler throws, and then undoes the handler's writes. It also fails if the event has no handler, or
 * if the handler ends the transaction or swallows an error that aborts it.
 */
export async function handle<Tx>(worker: Worker<Tx>, tx: NoInfer<Tx>, event: OutgoingEvent): Promise<void> {
  const row = await toRow(event);
  await worker.rehearse(tx, {
    eventId: row.eventId ?? uuid7(),
    eventType: row.eventType,
    aggregateType: row.aggregateType,
    aggregateId: row.aggregateId,
    aggregateSeq: row.aggregateSeq ?? null,
    schemaVersion: row.schemaVersion,
    contentType: contentTypeOf(row),
    headers: row.headers,
    payload: row.json === undefined ? (row.binary ?? null) : Buffer.from(row.json),
    topic: row.destination ?? row.aggregateType,
    attempts: 0,
  });
}
