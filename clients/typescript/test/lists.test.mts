// A handler that takes a list: its registration, the test helpers, its log and its span. The conformance suite covers
// its protocol.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test as unitTest } from "node:test";
import { type Context, INVALID_SPAN_CONTEXT, metrics, type SpanOptions, trace } from "@opentelemetry/api";
import type { ClientBase } from "pg";
import { BadMessageError, type Consumer, correlationId, defineEvent, type OutgoingEvent } from "postbox";
import { transaction } from "postbox/pg";
import { handle, TestRelay } from "postbox/testing";
import { z } from "zod";
import { PLACED, queueOrder } from "./orders.mjs";
import { committed, event, pool, postbox, postgresTest as test } from "./support.mjs";

const OrderPaid = defineEvent({
  eventType: "order.paid",
  aggregateType: "order",
  schemaVersion: 2,
  aggregateId: (payment) => payment.id,
  schema: z.object({ id: z.bigint() }),
});

const succeed = (): Promise<void> => Promise.resolve();

/** Commits the events, and returns a test relay that has not yet delivered them. */
async function relayWith(consumers: Consumer<ClientBase>[], events: OutgoingEvent[]): Promise<TestRelay<ClientBase>> {
  const relay = await TestRelay.start(consumers);
  await transaction(pool, (tx) => postbox.publishAll(tx, events));
  return relay;
}

unitTest("a handler of lists refuses other handlers and middleware, in either order", () => {
  const others: [(consumer: Consumer<ClientBase>) => unknown, RegExp][] = [
    [(consumer) => consumer.on("other", 1, succeed), /only handler/],
    [(consumer) => consumer.onWithoutTransaction("other", 1, succeed), /only handler/],
    [(consumer) => consumer.fallback(succeed), /only handler/],
    [(consumer) => consumer.onBatchWithoutTransaction(["other"], succeed), /only handler/],
    [(consumer) => consumer.use(succeed), /middleware wraps the call for one event/],
    [(consumer) => consumer.around(succeed), /middleware wraps the call for one event/],
  ];

  for (const [addOther, expected] of others) {
    assert.throws(() => addOther(postbox.consumer("billing").onBatch([OrderPaid], succeed)), expected);

    const consumer = postbox.consumer("billing");
    addOther(consumer);
    assert.throws(() => consumer.onBatch([OrderPaid], succeed), expected);
  }
});

unitTest("a handler of lists names at least one type, and each version of a type once", () => {
  const consumer = postbox.consumer("billing");

  assert.throws(() => consumer.onBatch([], succeed), /is empty/);
  assert.throws(
    () => consumer.onBatch([OrderPaid, "a", OrderPaid], succeed),
    /"order.paid", version 2, is named twice/,
  );
  assert.doesNotThrow(() => consumer.onBatch([OrderPaid, "order.paid"], succeed));
});

unitTest("handle passes a list of one, and refuses what a worker refuses", async () => {
  const lists: unknown[] = [];
  const consumer = postbox.consumer("index").onBatchWithoutTransaction([OrderPaid, "order.placed"], (events) => {
    lists.push(events.map((one) => (one.eventType === "order.paid" ? one.data : one.eventType)));
    return succeed();
  });
  const run = (one: OutgoingEvent): Promise<void> => handle(consumer, undefined as never, one);

  await run(OrderPaid.create({ id: 7n }));
  await run(event());
  await run(event({ eventType: "ignored" }));
  await assert.rejects(run(event({ schemaVersion: 2 })), /version 2, has no handler/);
  await assert.rejects(run(event({ eventType: "order.paid", schemaVersion: 2, json: {} })), BadMessageError);

  assert.deepEqual(lists, [[{ id: 7n }], ["order.placed"]]);
});

test("the test relay passes each due event once, in lists of up to the batch", async () => {
  const lists: string[] = [];
  const singles: string[] = [];
  const index = postbox.consumer("index", { batch: 3 }).onBatchWithoutTransaction(["order.placed"], (events) => {
    lists.push(events.map(({ aggregateId }) => aggregateId).join(""));
    return succeed();
  });
  const billing = postbox
    .consumer("billing", { batch: 3 })
    .on("order.placed", 1, (_tx, { aggregateId }) => Promise.resolve(singles.push(aggregateId)));

  const twice = event({ aggregateId: "a", eventId: randomUUID() });
  const delayed = event({ aggregateId: "z", delayMs: 3_600_000 });
  const further = ["b", "c", "d"].map((aggregateId) => event({ aggregateId }));
  const relay = await relayWith([index, billing], [twice, twice, delayed, event({ eventType: "ignored" }), ...further]);

  await relay.drain();
  await relay.advance(3_600_000);
  await relay.drain();
  assert.deepEqual(lists, ["abc", "d", "z"]);
  assert.equal(singles.join(""), "abcdz");
});

test("the test relay undoes a failed list, and retries all of its events", async () => {
  const aggregateId = randomUUID();
  const attempts: number[][] = [];
  const consumer = postbox.consumer("billing").onBatch(["order.placed"], async (tx, events) => {
    await postbox.publish(tx, event({ aggregateId, eventType: "orders.billed" }));
    if (attempts.push(events.map((one) => one.attempts)) === 1) throw new Error("it failed");
  });
  const relay = await relayWith([consumer], [event(), event()]);

  await assert.rejects(relay.drain(), /it failed/);
  assert.equal((await relay.drain()).length, 3);
  assert.deepEqual(attempts.map(String), ["0,0", "1,1"]);
  assert.equal(await committed(aggregateId), 1);
});

test("a write beside a list's transaction is refused", async () => {
  const consumer = postbox.consumer("billing").onBatch(["order.placed"], () => pool.query("DELETE FROM absent"));
  const relay = await relayWith([consumer], [event()]);

  await assert.rejects(relay.drain(), /beside the handler's transaction/);
});

test("a list has no correlation id, and one span that links to each event's trace", async (t) => {
  const startSpan = t.mock.fn<(name: string, options: SpanOptions, parent: Context) => object>(() =>
    trace.wrapSpanContext(INVALID_SPAN_CONTEXT),
  );
  const record = t.mock.fn();
  trace.setGlobalTracerProvider({ getTracer: () => ({ startSpan }) as never });
  metrics.setGlobalMeterProvider({ getMeter: () => ({ createHistogram: () => ({ record }) }) as never });
  t.after(() => {
    trace.disable();
    metrics.disable();
  });

  const traceIds = ["a".repeat(32), "b".repeat(32)];
  const traced = traceIds.map((id) =>
    event({ headers: { traceparent: `00-${id}-${"c".repeat(16)}-01`, correlation_id: "request" } }),
  );
  const seen: unknown[] = [];
  const consumer = postbox
    .consumer("index")
    .onBatch(["order.placed"], () => Promise.resolve(seen.push(correlationId())));
  await (await relayWith([consumer], [...traced, event()])).drain();

  const [name, { attributes, links }, parent] = startSpan.mock.calls[0]?.arguments ?? assert.fail("no span began");
  assert.deepEqual([name, attributes?.["messaging.batch.message_count"]], ["process index", 3]);
  assert.deepEqual(
    links?.map(({ context }) => context.traceId),
    traceIds,
  );
  assert.equal(trace.getSpanContext(parent), undefined);
  assert.deepEqual([startSpan.mock.callCount(), record.mock.callCount(), seen], [1, 1, [undefined]]);
});

test("the log names a failed list's first event and its length", async (t) => {
  const log = t.mock.method(console, "warn", () => undefined);
  const name = randomUUID();
  await pool.query("DELETE FROM postbox.outbox");
  await queueOrder(name, "1", [PLACED, PLACED]);

  const consumer = postbox.consumer(name, { onWarning: () => undefined }).onBatch(["order.placed"], (_tx, events) => {
    const failure = new Error(`it began with ${String(events[0]?.eventId)}`);
    return events.length > 1 ? Promise.reject(failure) : succeed();
  });
  await consumer.runUntilEmpty();

  assert.match(
    String(log.mock.calls[0]?.arguments[0]),
    /event (\S+), first in a list of 2, failed: it began with \1\n/,
  );
});
