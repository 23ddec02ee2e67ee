// Compares a typed publish with the same call in plain SQL. Each is a transaction of one event, on one connection.

import { Pool, type PoolClient } from "pg";
import { defineEvent } from "postbox";
import { createPostbox } from "postbox/pg";
import { z } from "zod";

/** Short rounds let both sides share the machine's noise. */
const ROUNDS = 200;
/** V8 optimises a function only after thousands of calls. */
const ROUNDS_WARM_UP = 200;
const EVENTS_PER_ROUND = 25;

const pool = new Pool({ connectionString: process.argv[2] });
const postbox = createPostbox(pool);
const OrderPlaced = defineEvent({
  eventType: "order.placed",
  aggregateType: "order",
  aggregateId: (order) => order.id,
  schema: z.object({ id: z.number(), total: z.number() }),
});

const SIDES: Record<"library" | "sql", (tx: PoolClient, id: number) => Promise<unknown>> = {
  library: (tx, id) => postbox.publish(tx, OrderPlaced.create({ id, total: 10 })),
  sql: (tx, id) =>
    tx.query("SELECT postbox.publish($1, $2, $3, $4)", [
      "order",
      id,
      "order.placed",
      JSON.stringify({ id, total: 10 }),
    ]),
};

const client = await pool.connect();
const rates = { library: [] as number[], sql: [] as number[] };
for (let round = -ROUNDS_WARM_UP; round < ROUNDS; round += 1) {
  for (const side of round % 2 ? (["library", "sql"] as const) : (["sql", "library"] as const)) {
    const start = performance.now();
    for (let id = 0; id < EVENTS_PER_ROUND; id += 1) {
      await client.query("BEGIN");
      await SIDES[side](client, id);
      await client.query("COMMIT");
    }
    if (round >= 0) rates[side].push((EVENTS_PER_ROUND * 1000) / (performance.now() - start));
  }
}
client.release();
await pool.end();

function median(values: number[]): number {
  return Math.round(values.toSorted((a, b) => a - b)[values.length >> 1] ?? 0);
}
console.log(JSON.stringify({ library: median(rates.library), sql: median(rates.sql) }));
