// `postbox/testing`: tests of producers and handlers that need no relay, broker or queue.

import type { OutgoingEvent } from "./core/event.js";
import { uuid7 } from "./core/ids.js";
import { contentTypeOf, toRow } from "./core/row.js";
import type { PostgresPostbox } from "./postbox.js";
import { undoOnFailure } from "./session/rehearsal.js";
import type { PublishedEvent } from "./sql/store.js";
import { Consumer } from "./worker/consumer.js";
import { tryGuarded, tryHandler } from "./worker/trial.js";
import type { Worker } from "./worker/worker.js";

export { TestRelay } from "./test-relay.js";
export type { PublishedEvent };

/** Returns the events that the transaction has published so far, in order. The role needs `SELECT` on the outbox. */
export function published<Tx>(postbox: PostgresPostbox<Tx>, tx: NoInfer<Tx>): Promise<PublishedEvent[]> {
  return postbox.store.published(tx);
}

/**
 * Runs the middleware and the handler with your `tx`, which may be a mock, as if the event had been received. It throws
 * what the handler throws. A `Consumer` ignores a type that it has no handler for, and a worker fails on it.
 *
 * In a real transaction, it undoes a failed handler's writes. For a `Consumer` or with `strict`, it also refuses what
 * production refuses.
 */
export async function handle<Tx>(worker: Worker<Tx>, tx: NoInfer<Tx>, event: OutgoingEvent): Promise<void> {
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
  };

  const { store, handlers, settings } = worker;
  if (worker instanceof Consumer && !handlers.takesType(queued)) return;

  const run = (): Promise<void> => tryHandler(worker, queued, tx);
  if (!handlers.needsTransaction(queued) || !store.isTransaction(tx)) return run();

  await (settings.strictness.isStrict ? tryGuarded(worker, tx, queued) : undoOnFailure(store.rehearsal(tx), run));
}
