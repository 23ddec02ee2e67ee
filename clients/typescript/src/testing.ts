// `postbox/testing`: tests of producers and handlers that need no relay, broker or queue.

import type { OutgoingEvent } from "./core/event.js";
import { uuid7 } from "./core/ids.js";
import { contentTypeOf, toRow } from "./core/row.js";
import type { PostgresPostbox } from "./postbox.js";
import type { PublishedEvent } from "./sql/store.js";
import type { Consumer } from "./worker/consumer.js";
import { tryGuarded, tryHandler } from "./worker/trial.js";

export { TestRelay } from "./test-relay.js";
export type { PublishedEvent };

/** Returns the events that the transaction has published so far, in order. The role needs `SELECT` on the outbox. */
export function published<Tx>(postbox: PostgresPostbox<Tx>, tx: NoInfer<Tx>): Promise<PublishedEvent[]> {
  return postbox.store.published(tx);
}

/**
 * Runs the middleware and the handler with your `tx`, which may be a mock, as if the event had been received. It throws
 * what the handler throws. It ignores a type that the consumer has no handler for. A handler that takes a list gets a
 * list of one.
 *
 * In a real transaction, it undoes a failed handler's writes, and refuses what production refuses.
 */
export async function handle<Tx>(consumer: Consumer<Tx>, tx: NoInfer<Tx>, event: OutgoingEvent): Promise<void> {
  const row = await toRow(event);
  const queued = {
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
    publishedAt: new Date(),
    isBackfill: false,
  };

  const { store, handlers } = consumer;
  if (!handlers.takesType(queued)) return;

  const canGuard = handlers.needsTransaction(queued) && store.isTransaction(tx);
  await (canGuard ? tryGuarded(consumer, tx, [queued]) : tryHandler(consumer, [queued], tx));
}
