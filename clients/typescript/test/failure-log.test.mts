// What a worker logs and stores about a failure.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { format } from "node:util";
import { PauseConsumer, TryLater } from "postbox";
import type * as Internal from "../dist/worker/failure-log.js";
import { consumerWithEvent, outcome } from "./queue.mjs";
import { postbox, postgresTest } from "./support.mjs";

// The package does not export this module.
const { FailureLog } = (await import(
  new URL("worker/failure-log.js", import.meta.resolve("postbox")).href
)) as typeof Internal;

function entry(message: string, eventType = "placed"): Internal.Entry {
  const event = { eventId: "id", eventType, aggregateType: "order", aggregateId: message, attempts: 0 };
  return { event, error: new Error(message), errorClass: "Error", message, frames: ["    at charge"], sequel: "death" };
}

function captureLog(t: TestContext): string[] {
  const lines: string[] = [];
  t.mock.method(console, "error", (...args: unknown[]) => lines.push(format(...args)));
  return lines;
}

function charge(): Promise<void> {
  throw new RangeError("x".repeat(5_000));
}

test("similar failures are counted for a minute", (t) => {
  const lines = captureLog(t);
  const log = new FailureLog("billing");

  for (let order = 0; order < 500; order++) log.add(entry(`order ${order} has no price`), 0);
  log.add(entry("the card has expired"), 59_000);
  log.tick(60_000);
  assert.match(String(lines[4]), /497 more failures/);

  log.add(entry("order 1 has no price"), 60_000);
  const stacks = lines.map((line) => line.includes("at charge"));
  assert.deepEqual(stacks, [true, false, false, true, false, true]);
});

test("the groups of failures are bounded", (t) => {
  const lines = captureLog(t);
  const log = new FailureLog("billing");

  for (let type = 0; type < 500; type++) log.add(entry("it failed", String(type)), 0);
  log.flush();
  assert.match(String(lines.at(-1)), /type \*: 397 more failures/);
});

test("a user's text forges no line or command", (t) => {
  const lines = captureLog(t);
  new FailureLog("a; b").add(entry("a\nforged", "a\nforged"), 0);
  assert.match(String(lines[0]), /^.*--consumer NAME`\n +at charge$/);
});

test("each line passes the error itself, and prints none of its properties", (t) => {
  const errors = t.mock.method(console, "error", () => undefined);
  t.mock.method(console, "warn", () => undefined);
  const error = Object.assign(new Error("100%s %o wrong"), { params: ["a secret"] });
  const log = new FailureLog("billing");

  // The batches' warnings must not use up the lines for errors.
  for (const sequel of ["split", "retry"] as const) {
    for (let count = 0; count < 10; count++) log.add({ ...entry(error.message), error, sequel }, 0);
  }
  log.flush();

  assert.equal(errors.mock.callCount(), 4);
  for (const call of errors.mock.calls) {
    assert.equal(call.arguments[1], error);
    assert.match(format(...call.arguments), /: 100%s %o wrong(\n +at charge)?$/);
  }
});

postgresTest("a failure that will be retried is an error, and a request to wait is none", async (t) => {
  const errors = t.mock.method(console, "error", () => undefined);
  t.mock.method(console, "warn", () => undefined);
  const bug = new TypeError("total is undefined");

  for (const thrown of [new TryLater(3_600_000), new PauseConsumer(3_600_000), bug]) {
    const retry = { backoffMs: 3_600_000, backoffMaxMs: 3_600_000 };
    const consumer = postbox.consumer(await consumerWithEvent(), { retry });
    await consumer.fallback(() => Promise.reject(thrown)).runUntilEmpty();
  }

  assert.equal(errors.mock.callCount(), 1);
  assert.equal(errors.mock.calls[0]?.arguments[1], bug);
});

postgresTest("a death is logged, and its frame is stored", async (t) => {
  const lines = captureLog(t);
  const id = await consumerWithEvent();
  await postbox.consumer(id).fallback(charge).runUntilEmpty();

  const deaths = lines.map((line) => line.includes("is dead"));
  assert.deepEqual(deaths, [false, false, true]);
  assert.match(await outcome(id), /^dead: x+\n +at charge/);
});

postgresTest("onError gets every failure, and the console only the death", async (t) => {
  const lines = captureLog(t);
  const onError = t.mock.fn();
  const id = await consumerWithEvent();
  await postbox.consumer(id, { onError }).fallback(charge).runUntilEmpty();

  assert.equal(onError.mock.callCount(), 3);
  assert.match(lines.join("\n"), /^.*attempt 3.*see onError; the event is dead.*$/);
});
