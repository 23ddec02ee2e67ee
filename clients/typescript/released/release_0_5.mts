// A program written against what release 0.5.0 (commit cefd6d5) added to the library. Never edit this file. If it stops
// compiling or passing, a change has broken users' programs. clients/README.md describes its database.

import assert from "node:assert/strict";
import { Pool } from "pg";
import { correlationId, defineEvent, outsideTransaction, type RetryPolicy, withCorrelationId } from "postbox";
import { createPostbox, transaction } from "postbox/pg";
import { type PublishedEvent, TestRelay } from "postbox/testing";
import { z } from "zod";

const DEADLINE_MS = 180_000; // long enough for a busy machine
const HOUR_MS = 3_600_000;
const RECORD = "INSERT INTO effects (note) VALUES ($1)";

const url = process.env.DATABASE_URL ?? assert.fail("DATABASE_URL is not set");
const pool = new Pool({ connectionString: url });
const postbox = createPostbox(pool, { strict: true });

const OrderPlaced = defineEvent({
  eventType: "order.placed",
  aggregateType: "order",
  aggregateId: (order) => order.id,
  schema: z.object({ id: z.number(), total: z.number() }),
});

async function texts(select: string): Promise<string[]> {
  const { rows } = await pool.query<[string]>({ text: select, rowMode: "array" });
  return rows.flat();
}

function typesOf(events: PublishedEvent[]): string[] {
  return events.map((event) => event.eventType);
}

/** One worker's handler publishes a delayed event for the other. */
async function relayInATest(): Promise<void> {
  const reminder = { aggregateType: "order", aggregateId: 7, eventType: "order.reminded", delayMs: HOUR_MS };
  const reminded: string[] = [];

  const shop = postbox.worker("shop").on(OrderPlaced, (tx) => postbox.publish(tx, reminder));
  const mail = postbox
    .worker("mail")
    .onWithoutTransaction("order.reminded", 1, (event) => Promise.resolve(reminded.push(event.aggregateId)));

  const tx = await pool.connect();
  await tx.query("BEGIN");

  const relay = await TestRelay.start([shop, mail], tx);
  await postbox.publish(tx, OrderPlaced.create({ id: 7, total: 10 }));
  assert.deepEqual(typesOf(await relay.drain()), ["order.placed"]);

  await relay.advance(HOUR_MS);
  assert.deepEqual(typesOf(await relay.drain()), ["order.reminded"]);
  assert.deepEqual(reminded, ["7"]);

  const committed = await TestRelay.start([shop]);
  assert.deepEqual(await committed.drain(), []);

  await tx.query("ROLLBACK");
  tx.release();
}

/** Of three events, the first is dead after two attempts, the second is ignored, and the third is applied. */
async function declaredConsumer(): Promise<void> {
  const retry: RetryPolicy = { attemptsMax: 2, backoffMs: 10, backoffMaxMs: HOUR_MS, deadBlocks: false };
  const stop = new AbortController();
  const calls = new Set<string>();

  const worker = postbox
    .worker("mail", { declare: true, retry })
    .onWithoutTransaction(OrderPlaced, ({ data, attempts }) => {
      calls.add(`order ${data.id}, attempts ${attempts}`);
      return Promise.reject(new Error("the mail server is down"));
    })
    .onWithoutTransaction("order.archived", 1, () => {
      stop.abort();
      return Promise.resolve();
    });
  await worker.runUntilEmpty(); // declares the consumer before its events are published

  const events = [
    OrderPlaced.create({ id: 1, total: 10 }),
    { aggregateType: "order", aggregateId: 1, eventType: "order.reminded" },
    { aggregateType: "order", aggregateId: 1, eventType: "order.archived" },
  ];
  await withCorrelationId("req-1", () => transaction(pool, (tx) => postbox.publishAll(tx, events)));
  await worker.run({ signal: stop.signal });

  const dead = `
    SELECT event_type
    FROM postbox.queue_event
    WHERE consumer = 'mail' AND state = 'dead'`;
  assert.deepEqual(await texts(dead), ["order.placed"]);
  assert.deepEqual([...calls], ["order 1, attempts 0", "order 1, attempts 1"]);
}

/** Bills the same three events. The first attempt fails, because it writes beside its transaction. */
async function strictWorker(): Promise<void> {
  const stop = new AbortController();

  await postbox
    .worker("billing")
    .on(OrderPlaced, async (tx, { data, attempts }) => {
      await tx.query(RECORD, [`billed ${data.total}, attempts ${attempts}`]);
      if (attempts === 0) await pool.query(RECORD, ["refused"]);
    })
    .on("order.reminded", 1, (_tx, { attempts }) =>
      outsideTransaction(() => pool.query(RECORD, [`reminded for ${String(correlationId())}, attempts ${attempts}`])),
    )
    .fallbackWithoutTransaction(async (event) => {
      await pool.query(RECORD, [`skipped ${event.eventType}`]);
      stop.abort();
    })
    .run({ signal: stop.signal });
}

setTimeout(() => assert.fail("the program timed out"), DEADLINE_MS).unref();

await relayInATest();
await declaredConsumer();
await strictWorker();

const notes = await texts("SELECT note FROM effects ORDER BY id");
assert.deepEqual(notes, ["billed 10, attempts 1", "reminded for req-1, attempts 0", "skipped order.archived"]);

await pool.end();
