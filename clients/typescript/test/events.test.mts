import assert from "node:assert/strict";
import { test } from "node:test";
import Database from "better-sqlite3";
import * as library from "postbox";
import * as sqlite from "postbox/better-sqlite3";
import { transaction } from "postbox/pg";
import { schemaSql } from "postbox/schema";
import { handle, published } from "postbox/testing";
import * as v from "valibot";
import { z } from "zod";
import { committed, event, pool, postbox, postgresTest } from "./support.mjs";

const { BadMessageError, InvalidEventError, parseJson } = library;
const LARGE = 2n ** 63n - 1n;

function define<Input, Data>(
  schema: Parameters<typeof library.defineEvent<Input, Data>>[0]["schema"],
): library.EventDefinition<Input, Data> {
  return library.defineEvent({ eventType: "order.placed", aggregateType: "order", aggregateId: () => 1, schema });
}

/** Publishes the event, and reads it back. */
function stored(outgoing: library.OutgoingEvent): Promise<library.Message> {
  return transaction(pool, async (tx) => {
    await postbox.publish(tx, outgoing);
    return (await published(postbox, tx))[0] as library.Message;
  });
}

postgresTest("small and large bigints survive with every validator", async () => {
  const data = { ids: [1n, LARGE, -LARGE], count: 2 };
  const valibot = v.object({ ids: v.array(v.bigint()), count: v.number() });
  const schemas = [z.object({ ids: z.array(z.bigint()), count: z.number() }), valibot, v.objectAsync(valibot.entries)];
  for (const schema of schemas) {
    const definition = define(schema);
    const message = await stored(definition.create(data));
    assert.equal(String(message.payload), `{"ids":[1,${LARGE},-${LARGE}],"count":2}`);
    assert.deepEqual(await definition.parse(message), data);
  }
});

const time = z.union([z.date(), z.iso.datetime({ offset: true })]).pipe(z.coerce.date());

postgresTest("a large number stays a number", async () => {
  const definition = define(z.array(z.number()));
  const numbers = [1e16, -(2 ** 60), 1e21];
  assert.deepEqual(await definition.parse(await stored(definition.create(numbers))), numbers);
});

postgresTest("the validator's output is published", async () => {
  const definition = define(z.object({ at: time, note: z.string().default("none") }));
  const row = { at: new Date(0), password: "secret" };
  const message = await stored(definition.create(row));
  assert.deepEqual(parseJson(message.payload), { at: "1970-01-01T00:00:00.000Z", note: "none" });
  assert.deepEqual(await definition.parse(message), { at: new Date(0), note: "none" });
});

postgresTest("data that no consumer could read back is refused", async () => {
  for (const outgoing of [
    define(z.number().positive()).create(-1),
    define(z.date()).create(new Date()),
    define(z.number().transform((euros) => euros * 100)).create(1),
  ]) {
    await assert.rejects(stored(outgoing), InvalidEventError);
  }
});

postgresTest("a misfit's error names the field and not the value", async () => {
  const message = await stored(event({ json: { total: "secret" } }));
  await assert.rejects(define(v.object({ total: v.bigint() })).parse(message), (error) => {
    assert.ok(error instanceof BadMessageError);
    assert.match(error.message, /at data\.total$/);
    return true;
  });
  await assert.rejects(define(z.unknown()).parse({ ...message, schemaVersion: 2 }), BadMessageError);
});

postgresTest("values that JavaScript would silently change are refused", async () => {
  for (const fields of [
    ...[NaN, [Infinity], new Map(), { at: new Date(NaN) }, () => 1].map((json) => ({ json })),
    { aggregateId: 2 ** 60 },
    { aggregateId: undefined },
    { aggregateId: "half \ud83d" },
    { aggregateSeq: 2n ** 63n },
    { delayMs: NaN },
    { availableAt: new Date(NaN) },
    { payload: { total: 10 } },
  ]) {
    await assert.rejects(stored(event(fields as object)), InvalidEventError);
  }
});

postgresTest("an application's BigInt.prototype.toJSON does not turn numbers into strings", async (t) => {
  Object.assign(BigInt.prototype, { toJSON: () => "text" });
  t.after(() => Reflect.deleteProperty(BigInt.prototype, "toJSON"));
  assert.equal(String((await stored(event({ json: [LARGE] }))).payload), `[${LARGE}]`);
});

test("parseJson changes only integers that a number cannot hold", () => {
  const text = `[9007199254740991, 9007199254740993, 0.12345678901234567890, 1e21,
    "\\" ${LARGE}", {"${LARGE}": -${LARGE}}]`;
  const expected = [2 ** 53 - 1, 2n ** 53n + 1n, 0.12345678901234568, 1e21, `" ${LARGE}`, { [`${LARGE}`]: -LARGE }];
  assert.deepEqual(parseJson(text), expected);
  assert.throws(() => parseJson(`{${LARGE}: 1}`), SyntaxError);
  assert.throws(() => parseJson(Uint8Array.of(34, 255, 34)), TypeError);
});

test("SQLite refuses an asynchronous validator, and joins db.transaction", () => {
  const db = new Database(":memory:").exec(schemaSql("sqlite", "outbox"));
  const outbox = sqlite.createPostbox(db);
  const publish = db.transaction((outgoing: library.OutgoingEvent) => outbox.publish(outgoing));
  assert.throws(() => publish(define(v.objectAsync({})).create({})), /asynchronous/);
  const at = new Date("2100-01-01T00:00:00.001Z");
  publish(define(v.object({})).create({}, { availableAt: at }));
  assert.deepEqual(db.prepare("SELECT available_at FROM postbox_outbox").pluck().all(), [at.getTime()]);
});

postgresTest("a transaction that swallows an error does not report success", async () => {
  const lost = event();
  const swallow = transaction(pool, async (tx) => {
    await postbox.publish(tx, lost);
    await tx.query("SELECT 1 / 0").catch(() => undefined);
  });
  await assert.rejects(swallow, { code: "25P02" });
  assert.equal(await committed(lost.aggregateId), 0);
});

postgresTest("the fallback gets other types, and passes the trace on without an OpenTelemetry SDK", async () => {
  const headers = { traceparent: `00-${"1".repeat(32)}-${"2".repeat(16)}-01`, tracestate: "a=b", correlation_id: "c" };
  const consumer = postbox.consumer("billing").on("order.placed", 2, () => Promise.reject(new Error("wrong version")));
  assert.throws(() => consumer.on("order.placed", 2, () => Promise.resolve()), /already has a handler/);
  await transaction(pool, async (tx) => {
    await handle(consumer, tx, event({ eventType: "other" }));
    consumer.fallback((tx) => postbox.publish(tx, event()));
    await assert.rejects(handle(consumer, tx, event()), /version 1, has no handler/);
    await handle(consumer, tx, event({ eventType: "other", headers }));
    assert.deepEqual((await published(postbox, tx))[0]?.headers, headers);
  });
});

postgresTest("a batch stores small and large payloads byte for byte, however many are large", async () => {
  const large = Array.from({ length: 1_002 }, (_, index) => ` [${index},  "é\\u0000'${"x".repeat(4_096)}"] `);
  const texts = ["null", large[0], undefined, "{ }", ...large];

  const outgoing = texts.map((jsonText) => event({ jsonText }));
  const events = await transaction(pool, async (tx) => {
    await postbox.publishAll(tx, outgoing);
    return published(postbox, tx);
  });

  const payloads = events.map(({ payload }) => payload?.toString());
  assert.deepEqual(payloads, texts);
});

test("the decoder takes the headers of fetch, KafkaJS and the other brokers", () => {
  const body = "{}";
  assert.equal(library.decodeMessage({ headers: new Headers({ "Event-Id": "a" }), body }).eventId, "a");
  const kafka = library.decodeMessage({ headers: { event_id: [Buffer.from("a")] }, key: Buffer.from("é"), body });
  assert.deepEqual([kafka.eventId, kafka.aggregateId], ["a", "é"]);
  const packed = { event_id: "a", aggregate_id: "5%20", postbox_headers: '{"x-a":"b"}', postbox_encoding: "base64" };
  const { aggregateId, headers, payload } = library.decodeMessage({ headers: packed, body: "/w==" });
  assert.deepEqual([aggregateId, headers, payload], ["5%20", { "x-a": "b" }, Buffer.of(255)]);
});
