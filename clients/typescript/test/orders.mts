// Fills a consumer's queue as a relay would, for tests of what production does with an event.

import { randomUUID } from "node:crypto";
import { pool } from "./support.mjs";

export interface Queued {
  eventType: string;
  schemaVersion?: number;
  json?: unknown;
}

export const PLACED: Queued = { eventType: "order.placed" };

/** Queues the events of one order for a consumer, and creates that consumer if it is new. */
export async function queueOrder(consumer: string, aggregateId: string, events: Queued[] = [PLACED]): Promise<void> {
  const lane = randomUUID();
  await pool.query("SELECT postbox.subscribe($1)", [consumer]);

  for (const [index, { eventType, schemaVersion = 1, json = {} }] of events.entries()) {
    const insert = `
      INSERT INTO postbox.queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
        aggregate_id, event_type, schema_version, content_type, headers, payload)
      VALUES ($1, $2, $3, gen_random_uuid(), 'new', false, now(), 'order', 'order',
        $4, $5, $6, 'application/json', '{}', $7)`;
    const payload = Buffer.from(JSON.stringify(json));
    await pool.query(insert, [consumer, lane, index + 1, aggregateId, eventType, schemaVersion, payload]);
  }

  const makeDue = "INSERT INTO postbox.queue_lane (consumer, lane, head, due_at) VALUES ($1, $2, 1, now())";
  await pool.query(makeDue, [consumer, lane]);
}
