// An order service: POST /orders places an order, and a webhook totals what each customer has spent.
// If you kill and restart it at any moment, no order is lost, and none is placed or billed twice.
import express, { type Request } from "express";
import pg from "pg";
import { BadMessageError, BadSignatureError, decodeMessage, defineEvent, verifySignature } from "postbox";
import { idempotent } from "postbox/express";
import { createPostbox, transaction } from "postbox/pg";
import { z } from "zod";

const { DATABASE_URL = "postgres://localhost/shop", PORT = "8080", EVENTS_PORT = "8081", WEBHOOK_SECRET } = process.env;
if (!WEBHOOK_SECRET) throw new Error("WEBHOOK_SECRET is not set; hint: use the secret in postbox.toml");

const pool = new pg.Pool({ connectionString: DATABASE_URL });
pool.on("error", console.error); // otherwise an idle connection that breaks ends the process
const postbox = createPostbox(pool);
await pool.query(`
  CREATE TABLE IF NOT EXISTS orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer varchar(200) NOT NULL, total bigint NOT NULL);
  CREATE TABLE IF NOT EXISTS spent (customer varchar(200) PRIMARY KEY, total numeric NOT NULL)`);

const NewOrder = z.object({ customer: z.string().regex(/^[^\0]{1,200}$/), total: z.int().positive() });
const OrderPlaced = defineEvent({
  eventType: "order.placed",
  aggregateType: "order",
  aggregateId: (order) => order.id,
  schema: z.object({ id: z.string(), customer: z.string(), total: z.int() }),
});

// The middleware's transaction commits together with the stored response.
const place = idempotent(postbox, { operation: "order.place" }, async (tx, request, response) => {
  const { data: order, error } = NewOrder.safeParse(request.body);
  if (error) return response.status(400).json(error.issues);
  const insert = "INSERT INTO orders (customer, total) VALUES ($1, $2) RETURNING id";
  const { id } = (await tx.query<{ id: string }>(insert, [order.customer, order.total])).rows[0];
  await postbox.publish(tx, OrderPlaced.create({ id, ...order }));
  await postbox.audit(tx, { entity: "order", id, action: "placed", data: order });
  return response.status(201).json({ order: id });
});

async function bill(request: Request, secret: string): Promise<void> {
  const received = { headers: request.headers, body: (request.body as Buffer | undefined) ?? "" };
  verifySignature(secret, received);
  const message = decodeMessage(received);
  if (message.eventType !== OrderPlaced.eventType) return;
  const order = await OrderPlaced.parse(message);
  await transaction(pool, async (tx) => {
    if (!(await postbox.once(tx, "billing", message.eventId))) return; // the relay can send an event again
    await tx.query(
      "INSERT INTO spent VALUES ($1, $2) ON CONFLICT (customer) DO UPDATE SET total = spent.total + excluded.total",
      [order.customer, order.total],
    );
  });
}

const webhook = express().post("/", express.raw({ type: () => true, limit: "2mb" }), async (request, response) => {
  try {
    await bill(request, WEBHOOK_SECRET);
    response.sendStatus(204);
  } catch (error) {
    console.error(error);
    response.sendStatus(error instanceof BadSignatureError ? 401 : error instanceof BadMessageError ? 400 : 503);
  }
});

webhook.listen(Number(EVENTS_PORT), "127.0.0.1");
express().post("/orders", place).listen(Number(PORT), "127.0.0.1");
