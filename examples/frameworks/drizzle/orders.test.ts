import assert from "node:assert/strict";
import { after, test } from "node:test";
import { sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/node-postgres";
import { placeOrder } from "./orders.js";

const db = drizzle(process.env.DATABASE_URL ?? "");
after(() => db.$client.end());

test("placing an order publishes an event", async () => {
  const id = await placeOrder(db, "ann", 10);
  const { rows } = await db.execute(sql`
    SELECT event_type, payload FROM postbox.outbox WHERE aggregate_type = 'order' AND aggregate_id = ${id}`);
  assert.deepEqual(rows, [{ event_type: "order.placed", payload: { customer: "ann", total: 10 } }]);
});
