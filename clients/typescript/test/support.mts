// Each test file that imports this module gets a PostgreSQL database of its own, with all parts installed.

import { randomUUID } from "node:crypto";
import { after, before } from "node:test";
import { Pool } from "pg";
import type { UntypedEvent } from "postbox";
import { createPostbox } from "postbox/pg";
import { schemaSql } from "postbox/schema";
import { createDatabase, postgres } from "./databases.mjs";

const PARTS = ["outbox", "queue", "requests", "audit"] as const;
export const SCHEMA = PARTS.map((part) => schemaSql("postgres", part)).join("");

/** The folder with the examples that all libraries share. */
export const SHARED = "../conformance";

/** Declares a test that may use `url`, `pool` and `postbox`. */
export const postgresTest = postgres.test;

const database = postgres.url ? await createDatabase() : undefined;

// With an empty URL, pg would fall back to the user's default database.
export const url = database?.url ?? "postgres:///?host=/TEST_DATABASE_URL-is-not-set";
export const pool = new Pool({ connectionString: url });
export const postbox = createPostbox(pool);

if (database) {
  before(() => pool.query(SCHEMA));
  after(() => pool.end().finally(database.drop));
}

/** An event of a new aggregate. */
export function event(fields: Partial<UntypedEvent> = {}): UntypedEvent {
  return { aggregateType: "order", aggregateId: randomUUID(), eventType: "order.placed", ...fields };
}

/** Counts the committed events of an aggregate. */
export async function committed(aggregateId: unknown): Promise<number> {
  return (await pool.query("SELECT FROM postbox.outbox WHERE aggregate_id = $1", [aggregateId])).rows.length;
}
