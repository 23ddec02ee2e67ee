import { randomUUID } from "node:crypto";
import { after } from "node:test";
import { Pool } from "pg";
import type { UntypedEvent } from "postbox";
import { createPostbox } from "postbox/pg";

export const url = process.env.DATABASE_URL ?? "";
if (!url) throw new Error("DATABASE_URL is not set; hint: name a PostgreSQL database with all parts installed");

export const pool = new Pool({ connectionString: url });
export const postbox = createPostbox(pool);
after(() => pool.end());

/** An event of a new aggregate. */
export function event(fields: Partial<UntypedEvent> = {}): UntypedEvent {
  return { aggregateType: "order", aggregateId: randomUUID(), eventType: "order.placed", ...fields };
}

/** Counts the committed events of an aggregate. */
export async function committed(aggregateId: unknown): Promise<number> {
  return (await pool.query("SELECT FROM postbox.outbox WHERE aggregate_id = $1", [aggregateId])).rows.length;
}
