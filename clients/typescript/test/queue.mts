// A consumer's queue that needs no relay.

import { randomUUID } from "node:crypto";
import { pool } from "./support.mjs";

/**
 * Declares a consumer with three attempts, as a migration would, and queues one event. The event's id is the consumer's
 * name. It also empties the outbox, because a run until empty would wait for a relay to deliver earlier tests' events.
 */
export async function consumerWithEvent(): Promise<string> {
  const id = randomUUID();
  await pool.query(`
    DELETE FROM postbox.outbox;

    SELECT postbox.declare_consumer('${id}',
      '{"attempts_max": 3, "lease_ms": 3600000, "backoff_ms": 1, "backoff_max_ms": 1}');

    INSERT INTO postbox.queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
      aggregate_id, event_type, schema_version, content_type, headers)
    VALUES ('${id}', '${id}', 1, '${id}', 'new', false, now(), 'order', 'order',
      '1', 'order.placed', 1, 'application/json', '{}');

    INSERT INTO postbox.queue_lane (consumer, lane, head, due_at)
    VALUES ('${id}', '${id}', 1, now())`);
  return id;
}

/** Returns `STATE: ERROR` of the consumer's event, or `applied`. */
export async function outcome(consumer: string): Promise<string> {
  const select = `
    SELECT concat(state, ': ', error) AS outcome
    FROM postbox.queue
    WHERE consumer = $1`;
  const { rows } = await pool.query<{ outcome: string }>(select, [consumer]);
  return rows[0]?.outcome ?? "applied";
}

export const QUIET = { onError: (): void => undefined, onWarning: (): void => undefined };
