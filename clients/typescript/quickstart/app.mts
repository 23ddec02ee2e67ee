import { Pool } from "pg";
import { defineEvent } from "postbox";
import { createPostbox, transaction } from "postbox/pg";
import { z } from "zod";

const pool = new Pool({ connectionString: process.env.DATABASE_URL });
const postbox = createPostbox(pool);

const OrderPlaced = defineEvent({
  eventType: "order.placed",
  aggregateType: "order",
  aggregateId: (order) => order.id,
  schema: z.object({ id: z.guid(), total: z.int() }),
});

const billing = postbox.consumer("billing").on(OrderPlaced, async (tx, { data }) => {
  console.log("billing order", data.id);
  await tx.query("INSERT INTO invoices VALUES ($1, $2)", [data.id, data.total]);
});

await transaction(pool, async (tx) => {
  await tx.query("CREATE TABLE IF NOT EXISTS orders (id uuid, total int)");
  await tx.query("CREATE TABLE IF NOT EXISTS invoices (order_id uuid, total int)");

  const order = { id: crypto.randomUUID(), total: 10 };
  await tx.query("INSERT INTO orders VALUES ($1, $2)", [order.id, order.total]);
  await postbox.publish(tx, OrderPlaced.create(order));
});

await billing.run();
await pool.end();
