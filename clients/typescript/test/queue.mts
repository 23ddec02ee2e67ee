// A consumer's queue that needs no relay.

import { randomUUID } from "node:crypto";
import type { TestContext } from "node:test";
import { pool } from "./support.mjs";

/** Registers a consumer with three attempts, and queues one event. The event's id is the consumer's name. */
export async function consumerWithEvent(): Promise<string> {
  const id = randomUUID();
  await pool.query(`
    INSERT INTO postbox.queue_receiver (consumer)
    VALUES ('${id}');

    INSERT INTO postbox.queue_consumer (consumer, dead_blocks, attempts_max, lease_ms, backoff_ms, backoff_max_ms)
    VALUES ('${id}', true, 3, 3600000, 1, 1);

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

export async function useOlderQueue(t: TestContext): Promise<void> {
  await pool.query("ALTER PROCEDURE postbox.dispatch_leases RENAME TO hidden");
  t.after(() => pool.query("ALTER PROCEDURE postbox.hidden RENAME TO dispatch_leases"));
}

export const QUIET = { onError: (): void => undefined, onWarning: (): void => undefined };
