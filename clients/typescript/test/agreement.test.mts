// For a consumer, the test helpers pass exactly where production applies or ignores an event.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import type { TestContext } from "node:test";
import type { ClientBase } from "pg";
import { cancellationSignal, type Consumer, defineEvent } from "postbox";
import { transaction } from "postbox/pg";
import { handle, TestRelay } from "postbox/testing";
import { z } from "zod";
import { type Queued, queueOrder } from "./orders.mjs";
import { outcome, QUIET } from "./queue.mjs";
import { event, pool, postbox, postgresTest as test } from "./support.mjs";

interface Case {
  title: string;
  sent?: Partial<Queued>;
  handler?: (tx: ClientBase) => Promise<unknown>;
  timeoutMs?: number;
  failure?: RegExp;
}

const OrderPlaced = defineEvent({
  eventType: "order.placed",
  aggregateType: "order",
  aggregateId: (order) => order.id,
  schema: z.object({ id: z.int() }),
});

const WRITE = "DELETE FROM postbox.outbox WHERE false";
const DEFERRED_DUPLICATE = `
  CREATE TEMP TABLE invoices (id integer UNIQUE DEFERRABLE INITIALLY DEFERRED);
  INSERT INTO invoices VALUES (1), (1)`;

const succeed = (): Promise<void> => Promise.resolve();

const CASES: Case[] = [
  { title: "a handled event passes", handler: (tx) => tx.query(WRITE) },
  { title: "a type without a handler is ignored", sent: { eventType: "order.paid" }, handler: () => assert.fail() },
  { title: "an unknown version fails", sent: { schemaVersion: 2 }, failure: /version 2, has no handler/ },
  { title: "a payload that does not fit fails", sent: { json: { id: "one" } }, failure: /does not fit/ },
  { title: "a write beside the transaction fails", handler: () => pool.query(WRITE).catch(succeed), failure: /beside/ },
  { title: "the handler's own commit fails", handler: (tx) => tx.query("COMMIT"), failure: /must not commit/ },
  {
    title: "a swallowed SQL error fails",
    handler: (tx) => tx.query("SELECT 1 / 0").catch(succeed),
    failure: /aborted/,
  },
  { title: "a deferred constraint fails", handler: (tx) => tx.query(DEFERRED_DUPLICATE), failure: /duplicate key/ },
  {
    title: "a hanging call fails",
    handler: () => once(cancellationSignal(), "abort"),
    timeoutMs: 20,
    failure: /timeout/,
  },
];

async function rolledBack(work: (tx: ClientBase) => Promise<void>): Promise<void> {
  const tx = await pool.connect();
  await tx.query("BEGIN");
  await work(tx).finally(() => {
    tx.release(true);
  });
}

function warningsOf(t: TestContext): () => string[] {
  const warn = t.mock.method(console, "warn", () => undefined);
  return () => warn.mock.calls.map((call) => String(call.arguments[0]));
}

for (const { title, sent, handler = succeed, timeoutMs, failure } of CASES) {
  test(`in production and in tests, ${title}`, async (t) => {
    t.mock.method(console, "error", () => undefined);
    const warnings = warningsOf(t);
    const name = randomUUID();
    const queued = { eventType: "order.placed", json: { id: 1 }, ...sent };

    const options = { ...QUIET, timeoutMs, retry: { backoffMs: 300_000 } };
    const consumer: Consumer<ClientBase> = postbox.consumer(name, options).on(OrderPlaced, handler);
    const expect = (run: Promise<unknown>): Promise<unknown> => (failure ? assert.rejects(run, failure) : run);

    // A run until empty would wait for a relay to deliver the events of earlier cases.
    await pool.query("DELETE FROM postbox.outbox");
    await queueOrder(name, "1", [queued]);
    await consumer.runUntilEmpty();
    assert.match(await outcome(name), failure ?? /^applied$/);

    await rolledBack(async (tx) => {
      await expect(handle(consumer, tx, event(queued)));
    });

    await rolledBack(async (tx) => {
      const relay = await TestRelay.start([consumer], tx);
      await postbox.publish(tx, event(queued));
      await expect(relay.drain());
    });

    const committing = await TestRelay.start([consumer]);
    await transaction(pool, (tx) => postbox.publish(tx, event(queued)));
    await expect(committing.drain());

    assert.deepEqual(warnings(), []);
  });
}

test("the test's own constraints stay deferred after a consumer's handler", () =>
  rolledBack(async (tx) => {
    await handle(postbox.consumer("billing").fallback(succeed), tx, event());
    await tx.query(DEFERRED_DUPLICATE);
  }));
