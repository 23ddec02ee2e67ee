// The helpers of `postbox/testing`.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import type { ClientBase } from "pg";
import { type Message, PauseConsumer, type QueuedEvent } from "postbox";
import { transaction } from "postbox/pg";
import { handle, TestRelay } from "postbox/testing";
import { committed, event, pool, postbox, postgresTest as test } from "./support.mjs";

const HOUR_MS = 3_600_000;
const typesOf = (events: Message[]): string[] => events.map(({ eventType }) => eventType);

async function rolledBack(work: (tx: ClientBase) => Promise<void>): Promise<void> {
  const tx = await pool.connect();
  await tx.query("BEGIN");
  await work(tx).finally(() => {
    tx.release(true);
  });
}

test("handle passes on a mock or a pool, and sends no statement", async () => {
  for (const given of [{ query: () => assert.fail("a statement was sent") }, pool, undefined]) {
    let received: unknown = "nothing";
    const consumer = postbox.consumer("billing");

    await handle(
      consumer.fallback((tx) => Promise.resolve((received = tx))),
      given as never,
      event(),
    );
    assert.equal(received, given);
  }
});

test("handle undoes a failed handler's writes", () =>
  rolledBack(async (tx) => {
    const consumer = postbox.consumer("billing");
    consumer.fallback((own) => own.query("CREATE TEMP TABLE undone (); SELECT 1 / 0"));

    await assert.rejects(handle(consumer, tx, event()), /division by zero/);
    assert.deepEqual((await tx.query("SELECT to_regclass('undone') AS found")).rows, [{ found: null }]);
  }));

test("drain follows the handlers' events, and gives each to a worker once", () =>
  rolledBack(async (tx) => {
    const mailed: Message[] = [];
    const billing = postbox
      .consumer("billing")
      .on("order.placed", 1, (own) => postbox.publish(own, event({ eventType: "order.billed" })));
    const mail = postbox.consumer("mail").fallbackWithoutTransaction((one) => Promise.resolve(mailed.push(one)));

    await postbox.publish(tx, event({ eventType: "earlier" }));
    const relay = await TestRelay.start([billing, mail], tx);
    const placed = event({ eventId: randomUUID() });
    await postbox.publish(tx, placed);
    assert.deepEqual(typesOf(await relay.drain()), ["order.placed", "order.billed"]);
    assert.deepEqual(await relay.drain(), []);

    await postbox.publish(tx, placed);
    await relay.drain();
    assert.deepEqual(typesOf(mailed), ["order.placed", "order.billed"]);
  }));

test("a handler's error is undone and retried, in a transaction and after commits", async () => {
  const consumer = postbox.consumer("billing").on("order.placed", 1, async (tx, { aggregateId, attempts }) => {
    await postbox.publish(tx, event({ aggregateId, eventType: "order.billed" }));
    if (attempts === 0) await tx.query("SELECT 1 / 0");
  });
  const order = event();

  async function check(tx?: ClientBase): Promise<void> {
    const relay = await TestRelay.start([consumer], tx);
    await (tx ? postbox.publish(tx, order) : transaction(pool, (own) => postbox.publish(own, order)));

    await assert.rejects(relay.drain(), /division by zero/);
    assert.deepEqual(typesOf(await relay.drain()), ["order.placed", "order.billed"]);
  }

  await rolledBack(check);
  await check();
  assert.equal(await committed(order.aggregateId), 2);
});

test("the test relay throws a pause, and gives an event the outbox's time", () =>
  rolledBack(async (tx) => {
    const received: QueuedEvent[] = [];
    const mail = postbox.consumer("mail").fallbackWithoutTransaction((one) => {
      return received.push(one) === 1 ? Promise.reject(new PauseConsumer(HOUR_MS)) : Promise.resolve();
    });
    const relay = await TestRelay.start([mail], tx);
    await tx.query(`
      INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type, created_at)
      VALUES ('order', '1', 'order.placed', '2024-05-06 09:08:09.123999+02')`);

    await assert.rejects(relay.drain(), PauseConsumer);
    await relay.drain();

    assert.deepEqual(received[1]?.publishedAt, new Date("2024-05-06T07:08:09.123Z"));
    assert.equal(received[1].isBackfill, false);
  }));

test("a delay counts from the test relay's clock", () =>
  rolledBack(async (tx) => {
    const remind = (own: ClientBase): Promise<string> => postbox.publish(own, event({ delayMs: HOUR_MS }));
    const relay = await TestRelay.start([postbox.consumer("billing").fallback(remind)], tx);
    await remind(tx);

    for (const expected of [0, 1, 0, 1]) {
      await relay.advance(HOUR_MS / 2);
      assert.equal((await relay.drain()).length, expected);
    }
  }));

test("drain stops after 10,000 events", () =>
  rolledBack(async (tx) => {
    const relay = await TestRelay.start([postbox.consumer("billing")], tx);
    await tx.query(`
      INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
      SELECT 'order', '1', 'order.placed'
      FROM generate_series(0, 10000)`);

    await assert.rejects(relay.drain(), /cycle with order.placed/);
  }));
