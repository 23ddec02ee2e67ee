// A program written against the library's first release (commit 53b560c). Never edit this file. If it stops compiling or
// passing, a change has broken users' programs. clients/README.md describes its database.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { drizzle } from "drizzle-orm/node-postgres";
import express from "express";
import fastify from "fastify";
import knex from "knex";
import { Kysely, PostgresDialect } from "kysely";
import { Pool, type PoolClient } from "pg";
import {
  BadMessageError,
  BadSignatureError,
  correlationId,
  decodeMessage,
  defineEvent,
  InvalidEventError,
  InvalidIdError,
  NotInstalledError,
  NotInTransactionError,
  parseJson,
  PayloadTooLargeError,
  PostboxError,
  SequenceConflictError,
  TryLater,
  verifySignature,
  withCorrelationId,
} from "postbox";
import type {
  InOrder,
  Message,
  OutgoingEvent,
  PostgresPostbox,
  QueuedEvent,
  UntypedEvent,
  WorkerOptions,
} from "postbox";
import { createPostbox as forDrizzle } from "postbox/drizzle";
import { idempotent, keepRawBody } from "postbox/express";
import { idempotent as idempotentRoute } from "postbox/fastify";
import { createPostbox as forKnex } from "postbox/knex";
import { createPostbox as forKysely } from "postbox/kysely";
import { createPostbox, transaction } from "postbox/pg";
import { schemaSql } from "postbox/schema";
import { handle, published } from "postbox/testing";
import { z } from "zod";

const EVENT_ID = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b";
const LARGE = 2n ** 53n + 1n; // a number would round it
const DEADLINE_MS = 180_000; // long enough for a busy machine

const url = process.env.DATABASE_URL ?? assert.fail("DATABASE_URL is not set");
const pool = new Pool({ connectionString: url });
const postbox = createPostbox(pool, { schema: "postbox" });

const OrderPlaced = defineEvent({
  eventType: "order.placed",
  aggregateType: "order",
  aggregateId: (order) => order.id,
  schemaVersion: 1,
  schema: z.object({ id: z.bigint(), total: z.bigint() }),
});
const cart = { aggregateType: "cart", aggregateId: 7 };

async function rolledBack(work: (tx: PoolClient) => Promise<unknown>): Promise<void> {
  const tx = await pool.connect();
  try {
    await tx.query("BEGIN");
    await work(tx);
  } finally {
    await tx.query("ROLLBACK");
    tx.release();
  }
}

async function publishing(tx: PoolClient): Promise<void> {
  const aggregateSeq = await postbox.nextSeq(tx, "order", 7);
  const order = { id: 7n, total: LARGE };
  const event = OrderPlaced.create(order, { eventId: EVENT_ID, aggregateSeq, headers: { tenant: "acme" } });
  assert.equal(await withCorrelationId("req-7", () => postbox.publish(tx, event)), EVENT_ID);

  const image = Buffer.from([0, 255]);
  const batch: UntypedEvent[] = [
    { ...cart, eventType: "cart.priced", jsonText: '{"total": 1.10}', schemaVersion: 2, ordered: true },
    { ...cart, eventType: "cart.drawn", binary: image, contentType: "image/png", delayMs: 3_600_000 },
    { ...cart, eventType: "cart.deleted", destination: "carts", availableAt: new Date("2200-01-01") },
  ];
  const ids = await postbox.publishAll(tx, batch);
  await postbox.audit(tx, { entity: "order", id: 7, action: "placed", data: { by: "ann" } });

  const [placed, priced, drawn, deleted] = await published(postbox, tx);
  assert.ok(placed && priced && drawn && deleted);
  assert.deepEqual(await OrderPlaced.parse(placed), order);
  assert.deepEqual(parseJson(placed.payload), { id: 7, total: LARGE });
  assert.deepEqual([placed.aggregateType, placed.aggregateId, placed.aggregateSeq], ["order", "7", 1n]);
  assert.deepEqual([placed.headers.tenant, placed.headers.correlation_id], ["acme", "req-7"]);
  assert.deepEqual([priced.eventId, drawn.eventId, deleted.eventId], ids);
  assert.deepEqual([priced.payload, priced.schemaVersion], [Buffer.from('{"total": 1.10}'), 2]);
  assert.deepEqual([drawn.payload, drawn.contentType], [image, "image/png"]);
  assert.deepEqual([deleted.payload, deleted.destination], [null, "carts"]);
  assert.deepEqual((await tx.query("SELECT action FROM postbox.audit")).rows, [{ action: "placed" }]);
}

async function errors(): Promise<void> {
  const publish = (...events: OutgoingEvent[]): Promise<void> => rolledBack((tx) => postbox.publishAll(tx, events));
  const numbered = OrderPlaced.create({ id: 7n, total: 10n }, { aggregateSeq: 1 });
  const missing = createPostbox(pool, { schema: "missing" });

  const idle = await pool.connect();
  await assert.rejects(postbox.publish(idle, numbered), NotInTransactionError);
  idle.release();

  await assert.rejects(publish(numbered, numbered), SequenceConflictError);
  await assert.rejects(publish(numbered, numbered), PostboxError);
  await assert.rejects(publish({ ...cart, eventType: "cart.priced", json: NaN }), InvalidEventError);
  await assert.rejects(
    publish({ ...cart, eventType: "cart.drawn", binary: Buffer.alloc(1 << 20) }),
    PayloadTooLargeError,
  );
  await rolledBack((tx) => assert.rejects(missing.publish(tx, numbered), NotInstalledError));
  await rolledBack((tx) => assert.rejects(postbox.once(tx, "hooks", ""), InvalidIdError));
  assert.throws(() => decodeMessage({ headers: {}, body: "{}" }), BadMessageError);
}

async function webhookAndInbox(tx: PoolClient): Promise<void> {
  const key = Buffer.from("0123456789abcdef0123456789abcdef");
  const secret = `whsec_${key.toString("base64")}`;
  const body = '{"id": 7, "total": 10}';
  const timestamp = String(Math.floor(Date.now() / 1000));
  const signature = createHmac("sha256", key).update(`${EVENT_ID}.${timestamp}.${body}`).digest("base64");
  const headers = {
    "event-id": EVENT_ID,
    "event-type": "order.placed",
    "aggregate-type": "order",
    "aggregate-id": "7",
    "aggregate-seq": "1",
    "webhook-id": EVENT_ID,
    "webhook-timestamp": timestamp,
    "webhook-signature": `v1,${signature}`,
  };

  verifySignature(secret, { headers, body });
  assert.throws(() => {
    verifySignature([secret], { headers, body: "{}" });
  }, BadSignatureError);

  const message: Message = decodeMessage({ headers, body });
  assert.deepEqual(await OrderPlaced.parse(message), { id: 7n, total: 10n });

  assert.equal(await postbox.once(tx, "hooks", message.eventId), true);
  assert.equal(await postbox.once(tx, "hooks", EVENT_ID), false);
  assert.equal(await postbox.once(tx, "hooks", "evt_1"), true);

  const third = { ...message, aggregateSeq: 3n };
  const verdicts: InOrder[] = [];
  for (const next of [message, message, third]) verdicts.push(await postbox.acceptInOrder(tx, "ledger", next));
  assert.deepEqual(verdicts, ["apply", "duplicate", "gap"]);

  assert.equal(await postbox.acceptNewer(tx, "search", third), true);
  assert.equal(await postbox.acceptNewer(tx, "search", message), false);
}

/** Tests a handler without a queue. The handler's event is delayed, so it reaches no worker if `tx` commits. */
async function handlerTest<Tx>(adapter: PostgresPostbox<Tx>, tx: NoInfer<Tx>): Promise<void> {
  const worker = adapter.worker("billing").on(OrderPlaced, async (handlerTx, { data }) => {
    await adapter.publish(handlerTx, { ...cart, eventType: "cart.expired", json: data.total, delayMs: 3_600_000 });
  });
  await handle(worker, tx, OrderPlaced.create({ id: 7n, total: 10n }));

  const payloads = (await published(adapter, tx)).map((event) => parseJson(event.payload));
  assert.deepEqual(payloads, [10]);
}

async function handlerTestsWithEachAdapter(): Promise<void> {
  await rolledBack((tx) => handlerTest(postbox, tx));

  const drizzleDb = drizzle(pool);
  await drizzleDb.transaction((tx) => handlerTest(forDrizzle(drizzleDb), tx));

  const kyselyDb = new Kysely<object>({ dialect: new PostgresDialect({ pool }) });
  await kyselyDb.transaction().execute((tx) => handlerTest(forKysely(kyselyDb, { pool }), tx));

  const knexDb = knex({ client: "pg", connection: url });
  await knexDb.transaction((tx) => handlerTest(forKnex(knexDb), tx));
  await knexDb.destroy();
}

function post(origin: string, id: number, key?: string): Promise<Response> {
  const headers = { "Content-Type": "application/json", ...(key && { "Idempotency-Key": key }) };
  return fetch(`${origin}/orders`, { method: "POST", headers, body: JSON.stringify({ id }) });
}

/** Places order 1 through Express. Fastify then replays the stored response. */
async function idempotentRequest(): Promise<void> {
  const options = { operation: "order.place", tenant: () => "acme", patienceMs: 5_000 };
  const place = idempotent(postbox, options, async (tx, request, response) => {
    const { id } = z.object({ id: z.coerce.bigint() }).parse(request.body);
    response.status(201).json({ eventId: await postbox.publish(tx, OrderPlaced.create({ id, total: 10n })) });
  });

  const app = express();
  app.use(express.json({ verify: keepRawBody }));
  app.post("/orders", place);
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  const origin = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;

  const refuse = idempotentRoute(postbox, options, async (_tx, _request, reply) => reply.code(500).send());
  const successor = fastify().post("/orders", refuse);
  const successorOrigin = await successor.listen({ port: 0, host: "127.0.0.1" });

  const first = await post(origin, 1, "k1");
  const retry = await post(successorOrigin, 1, "k1");
  const other = await post(origin, 2, "k1");
  const keyless = await post(origin, 1);
  assert.deepEqual([first.status, retry.status, other.status, keyless.status], [201, 201, 422, 400]);
  assert.equal(retry.headers.get("Idempotency-Replayed"), "true");
  assert.equal(await retry.text(), await first.text());

  server.close();
  await successor.close();
}

/** Applies the events of order 1. The first fails once, and the second is deferred once. */
async function workerWithRetries(): Promise<void> {
  const events: UntypedEvent[] = [
    { aggregateType: "order", aggregateId: 1, eventType: "order.reminded", json: { by: "mail" } },
    { aggregateType: "order", aggregateId: 1, eventType: "order.archived" },
  ];
  await withCorrelationId("req-1", () => transaction(pool, (tx) => postbox.publishAll(tx, events)));

  const record = "INSERT INTO effects (note) VALUES ($1)";
  const failure = new Error("the first attempt fails on purpose");
  const reported: unknown[] = [];
  const options: WorkerOptions = {
    concurrency: 2,
    batch: 1,
    pollIntervalMs: 50,
    listen: true,
    onError: (error) => void reported.push(error),
  };
  const stop = new AbortController();
  let reminders = 0;

  await postbox
    .worker("billing", options)
    .on(OrderPlaced, async (tx, { data, attempts }) => {
      await tx.query(record, [`billed ${data.total}, attempts ${attempts}`]);
      if (attempts === 0) throw failure;
    })
    .on("order.reminded", 1, async (tx, event: QueuedEvent) => {
      await tx.query(record, [`reminded for ${String(correlationId())}, attempts ${event.attempts}`]);
      reminders += 1;
      if (reminders === 1) throw new TryLater(10, "the mail server is down");
    })
    .fallback(async (tx, event) => {
      await tx.query(record, [`skipped ${event.eventType}`]);
      stop.abort();
    })
    .run({ signal: stop.signal });

  const { rows } = await pool.query<{ note: string }>("SELECT note FROM effects ORDER BY id");
  const notes = rows.map((row) => row.note);
  assert.deepEqual(notes, ["billed 10, attempts 1", "reminded for req-1, attempts 0", "skipped order.archived"]);
  assert.ok(reported.includes(failure));
}

setTimeout(() => assert.fail("the program timed out"), DEADLINE_MS).unref();

await transaction(pool, async (tx) => {
  await tx.query(schemaSql("postgres", "requests"));
  await tx.query(schemaSql("postgres", "audit"));
});

await rolledBack(publishing);
await rolledBack(webhookAndInbox);
await errors();
await handlerTestsWithEachAdapter();
await idempotentRequest();
await workerWithRetries();
await pool.end();
