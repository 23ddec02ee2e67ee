// A worker's logs, middleware and telemetry. The conformance suite covers its protocol.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { test as unitTest } from "node:test";
import { type Attributes, INVALID_SPAN_CONTEXT, metrics, SpanKind, type SpanOptions, trace } from "@opentelemetry/api";
import { Client, Pool } from "pg";
import { cancellationSignal, type Middleware } from "postbox";
import * as forDrizzle from "postbox/drizzle";
import { createPostbox, transaction } from "postbox/pg";
import { handle } from "postbox/testing";
import { consumerWithEvent, outcome, QUIET } from "./queue.mjs";
import { event, pool, postbox, postgresTest as test, url } from "./support.mjs";

const succeed = (): Promise<void> => Promise.resolve();

function chargeCard(): Promise<void> {
  throw new RangeError("the card has expired");
}

test("a handler's error is logged with the event id and its stack", async (t) => {
  const log = t.mock.method(console, "error", () => undefined);
  const id = await consumerWithEvent();
  await postbox.consumer(id).fallback(chargeCard).runUntilEmpty();

  const expected = new RegExp(`event ${id} failed: the card has expired\n +at chargeCard`);
  assert.match(String(log.mock.calls[0]?.arguments[0]), expected);
});

test("a worker logs the error with which it ends", async (t) => {
  const log = t.mock.method(console, "error", () => undefined);
  await assert.rejects(postbox.consumer(" padded ").fallback(succeed).run(), { code: "PB012" });
  assert.match(String(log.mock.calls[0]?.arguments[0]), /the worker stops: .*name/);
});

test("a driver that does not fit ends the worker, and so does an outage when running until empty", async (t) => {
  t.mock.method(console, "error", () => undefined);
  const broken = new Pool({ connectionString: url });
  const consumer = createPostbox(broken)
    .consumer("billing", { listen: false, statementTimeoutMs: 50 })
    .fallback(succeed);

  Object.assign(broken, { connect: undefined });
  await assert.rejects(consumer.run(), TypeError);

  Object.assign(broken, { connect: () => Promise.reject(new Error("connection refused")) });
  await assert.rejects(consumer.runUntilEmpty(), /connection refused/);
});

test("running until empty ends if no transaction can begin", async (t) => {
  t.mock.method(console, "error", () => undefined);
  const id = await consumerWithEvent();

  // Each failure advances the clock. On a busy machine, a short timeout would also end the worker's real statements.
  const statementTimeoutMs = 60_000;
  const now = performance.now.bind(performance);
  const begin = t.mock.fn(() => Promise.reject(new Error("cannot begin")));
  t.mock.method(performance, "now", () => now() + begin.mock.callCount() * statementTimeoutMs);

  const consumer = forDrizzle.createPostbox({ $client: pool, transaction: begin }).consumer(id, { statementTimeoutMs });
  await assert.rejects(consumer.fallback(succeed).runUntilEmpty(), /cannot begin/);
});

test("a pool without a spare connection works, with a warning", async (t) => {
  const small = new Pool({ connectionString: url, max: 1 });
  t.after(() => small.end());
  const id = await consumerWithEvent();
  const warnings: string[] = [];

  const consumer = createPostbox(small).consumer(id, {
    concurrency: 1,
    onWarning: (message) => warnings.push(message),
  });
  await consumer.fallback(succeed).runUntilEmpty();
  assert.equal(await outcome(id), "applied");
  assert.match(warnings.join(), /allow 2 connections/);
});

test("the workers of one pool leave a connection free for reads", async (t) => {
  const small = new Pool({ connectionString: url, max: 2 });
  t.after(() => small.end());
  const ids = [await consumerWithEvent(), await consumerWithEvent()];
  const warnings = new EventEmitter();
  const warned = once(warnings, "warning", { signal: AbortSignal.timeout(60_000) });

  const options = { concurrency: 1, onWarning: (message: string) => warnings.emit("warning", message) };
  const read = (): Promise<unknown> => warned.then(() => small.query("SELECT"));
  await Promise.all(ids.map((id) => createPostbox(small).consumer(id, options).fallback(read).runUntilEmpty()));

  assert.match(String(await warned), /handlers wait for the pool/);
  assert.deepEqual(await Promise.all(ids.map(outcome)), ["applied", "applied"]);
});

test("a stopping worker cancels a slow handler after 20 seconds, unless it has no limit", async (t) => {
  for (const shutdownTimeoutMs of [undefined, Infinity]) {
    const id = await consumerWithEvent();
    const stop = new AbortController();
    const consumer = postbox.consumer(id, { ...QUIET, shutdownTimeoutMs }).fallback(() => {
      t.mock.timers.enable({ apis: ["setTimeout"] });
      stop.abort();
      t.mock.timers.tick(21_000);
      t.mock.timers.reset();
      return succeed();
    });

    await consumer.run(stop);
    assert.match(await outcome(id), shutdownTimeoutMs === Infinity ? /^applied/ : /shut down/);
  }
});

test("a handler is cancelled after a minute, unless it has no limit", async (t) => {
  for (const timeoutMs of [undefined, Infinity]) {
    const id = await consumerWithEvent();
    const timers = t.mock.method(globalThis, "setTimeout");
    const options = { ...QUIET, timeoutMs, retry: { attemptsMax: 1 } };

    const consumer = postbox.consumer(id, options).fallback(() => {
      // This stands for any time that passes. Node.js would fire a timer of `Infinity` at once.
      for (const { arguments: args } of timers.mock.calls) if (Number(args[1]) >= 60_000) args[0]();
      return succeed();
    });

    t.mock.method(console, "error", () => undefined);
    await consumer.runUntilEmpty();
    t.mock.restoreAll();
    assert.match(await outcome(id), timeoutMs === Infinity ? /^applied/ : /^dead: .*timeout of 60000 ms/);
  }

  assert.throws(() => postbox.consumer("billing", { timeoutMs: 0 }), /Infinity for no limit/);
});

test("a handler without a transaction may use the only connection, and gets no middleware", async (t) => {
  const single = new Pool({ connectionString: url, max: 1 });
  t.after(() => single.end());
  const id = await consumerWithEvent();

  await createPostbox(single)
    .consumer(id, QUIET)
    .use(chargeCard)
    .onWithoutTransaction("order.placed", 1, () => transaction(single, (tx) => postbox.publish(tx, event())))
    .runUntilEmpty();
  assert.equal(await outcome(id), "applied");
});

test("middleware that takes no transaction wraps both kinds of handler, in the order of registration", async () => {
  const calls: string[] = [];
  const note = (name: string, next: () => Promise<void>): Promise<void> => {
    calls.push(name);
    return next();
  };
  const consumer = postbox
    .consumer(await consumerWithEvent(), QUIET)
    .around(({ eventType }, next) => note(eventType, next))
    .use((_tx, _event, next) => note("use", next))
    .around((_event, next) => note("inner", next).catch(succeed))
    .on("order.paid", 1, succeed)
    .onWithoutTransaction("order.placed", 1, succeed)
    .fallbackWithoutTransaction(chargeCard);

  await consumer.runUntilEmpty();
  assert.deepEqual(calls.splice(0), ["order.placed", "inner"]);

  await transaction(pool, async (tx) => {
    await handle(consumer, tx, event({ eventType: "order.paid" }));
    assert.deepEqual(calls, ["order.paid", "use", "inner"]);

    await assert.rejects(handle(consumer, tx, event({ eventType: "order.charged" })), /has expired/);
  });
});

unitTest("a handler without a transaction refuses a batch", () => {
  assert.throws(() => postbox.consumer("mail", { batch: 2 }).fallbackWithoutTransaction(succeed), /remove `batch`/);
});

test("with pg, an event takes one round trip to begin and one to finish", async (t) => {
  const id = await consumerWithEvent();
  const query = t.mock.method(Client.prototype, "query");
  await postbox.consumer(id, { listen: false }).fallback(succeed).runUntilEmpty();

  const texts = query.mock.calls.map((call) => call.arguments[0]);
  assert.equal(texts.filter((text) => !/join_queue|dispatch|leave_queue/.test(text)).length, 2);
});

test("middleware can neither hide a handler's failure nor run the handler twice", async () => {
  const cases: [Middleware<unknown>, RegExp][] = [
    [(_tx, _event, next) => next().catch(succeed), /has expired/],
    [(_tx, _event, next) => Promise.resolve(void next()), /has expired/],
    [(_tx, _event, next) => next().catch(next), /twice/],
  ];

  for (const [middleware, expected] of cases) {
    const consumer = postbox.consumer("billing").use(middleware).fallback(chargeCard);
    await transaction(pool, (tx) => assert.rejects(handle(consumer, tx, event()), expected));
  }
});

test("each attempt has a span and a duration, even if its handler never returns", async (t) => {
  const spans: unknown[] = [];
  const durations: unknown[] = [];
  const startSpan = (name: string, { kind }: SpanOptions): object =>
    Object.assign(trace.wrapSpanContext(INVALID_SPAN_CONTEXT), { end: () => spans.push([name, kind]) });
  const createHistogram = (name: string, { unit }: { unit: string }): object => ({
    record: (_: number, attributes: Attributes) => durations.push({ name, unit, ...attributes }),
  });

  trace.setGlobalTracerProvider({ getTracer: () => ({ startSpan }) as never });
  metrics.setGlobalMeterProvider({ getMeter: () => ({ createHistogram }) as never });
  t.after(() => {
    trace.disable();
    metrics.disable();
  });

  const id = await consumerWithEvent();
  const signals: AbortSignal[] = [];
  const handlers = [chargeCard, () => new Promise(() => undefined), succeed];
  const consumer = postbox.consumer(id, { ...QUIET, timeoutMs: 20 }).fallback(async (_tx, { attempts }) => {
    signals.push(cancellationSignal());
    await handlers[attempts]?.();
  });
  await consumer.runUntilEmpty();

  const success = {
    name: "messaging.process.duration",
    unit: "s",
    "messaging.system": "postbox",
    "messaging.operation.name": "process",
    "messaging.consumer.group.name": id,
  };
  const failures = ["RangeError", "PostboxError"].map((type) => ({ ...success, "error.type": type }));
  assert.deepEqual(durations, [...failures, success]);
  assert.deepEqual(spans, Array(3).fill(["process order.placed", SpanKind.CONSUMER]));
  assert.deepEqual(
    signals.map((signal) => signal.aborted),
    [false, true, false],
  );
});
