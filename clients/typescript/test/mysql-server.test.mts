// Workers and the test relay on MySQL, through a pool whose character set has no emoji.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, before } from "node:test";
import { type Connection, createPool, type RowDataPacket } from "mysql2/promise";
import { outsideTransaction } from "postbox";
import { createPostbox, transaction } from "postbox/mysql2";
import { setupSql } from "postbox/schema";
import { handle, TestRelay } from "postbox/testing";
import { server } from "./servers.mjs";
import { until } from "./until.mjs";

const { url, test } = server("TEST_MYSQL_URL", "a MySQL or MariaDB server on which you may create databases");
const schema = `postbox_test_${randomUUID().replaceAll("-", "")}`;
const address = url ? { uri: url } : { socketPath: "/TEST_MYSQL_URL-is-not-set" };
const admin = createPool({ ...address, multipleStatements: true });
const pool = createPool({ ...address, charset: "utf8" });
const postbox = createPostbox(pool, { schema });
const placed = { aggregateType: "order", aggregateId: "🛒", eventType: "order.placed" };

if (url) {
  // The server finds the end of a routine without the command-line client's delimiters.
  const script = setupSql("mysql").replace(/^DELIMITER .*/gm, "");
  before(() => admin.query(script.replaceAll(";;", ";").replaceAll("`postbox`", schema)));
  after(() => admin.query(`DROP DATABASE ${schema}`).finally(() => Promise.all([admin.end(), pool.end()])));
}

test("a handler gets its event intact, and its connection keeps the character set", async () => {
  const id = `X'${"1".repeat(32)}'`;
  await admin.query(`
    CALL ${schema}.subscribe('mail');

    INSERT INTO ${schema}.queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
      aggregate_id, event_type, schema_version, content_type, headers)
    VALUES ('mail', ${id}, 1, ${id}, 'new', false, now(), 'order', 'order',
      '🛒', 'order.placed', 1, 'text/plain', '{"note": "🎁"}');

    INSERT INTO ${schema}.queue_lane (consumer, lane, head, due_at)
    VALUES ('mail', ${id}, 1, '2000-01-01')`);

  let seen: unknown[] = [];
  const consumer = postbox.consumer("mail").fallback(async (tx, { aggregateId, headers }) => {
    const [rows] = await tx.query<RowDataPacket[]>("SELECT @@character_set_results = @@character_set_client AS same");
    seen = [aggregateId, headers.note, rows[0]?.same];
  });
  await consumer.runUntilEmpty();
  assert.deepEqual(seen, ["🛒", "🎁", 1]);
});

test("a consumer ignores other types and refuses a write beside its transaction, as its test does", async (t) => {
  t.mock.method(console, "error", () => undefined);
  const [first, second] = ["2", "3"].map((digit) => `X'${digit.repeat(32)}'`) as [string, string];
  await admin.query(`
    CALL ${schema}.subscribe('invoices');

    INSERT INTO ${schema}.queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
      aggregate_id, event_type, schema_version, content_type, headers)
    VALUES
      ('invoices', ${first}, 1, ${first}, 'new', false, now(), 'order', 'order', '1', 'order.seen', 1, 'text/plain', '{}'),
      ('invoices', ${first}, 2, ${second}, 'new', false, now(), 'order', 'order', '1', 'order.placed', 1, 'text/plain', '{}');

    INSERT INTO ${schema}.queue_lane (consumer, lane, head, due_at)
    VALUES ('invoices', ${first}, 1, '2000-01-01')`);

  const errors: unknown[] = [];
  const options = { retry: { backoffMs: 1 }, onError: (error: unknown) => errors.push(error) };
  const consumer = createPostbox(pool, { schema }).consumer("invoices", options);
  const stored = `
    SELECT attempts_max, concurrency
    FROM ${schema}.queue_consumer
    JOIN ${schema}.queue_worker USING (consumer)
    WHERE consumer = 'invoices'`;

  let policy: unknown;
  consumer.on("order.placed", 1, async (tx, { attempts }) => {
    if (attempts === 0) await pool.query(`DELETE FROM ${schema}.outbox`);
    if (attempts === 1) await tx.commit();
    policy ??= (await tx.query(stored))[0];
  });

  await until("the third attempt has run", () => consumer.runUntilEmpty().then(() => policy !== undefined));
  assert.match(String(errors), /beside the handler's transaction.*must not commit/);
  assert.deepEqual(policy, [{ attempts_max: 300, concurrency: 8 }]);
  assert.deepEqual((await admin.query(`SELECT id FROM ${schema}.queue WHERE consumer = 'invoices'`))[0], []);

  await transaction(pool, async (tx) => {
    const relay = await TestRelay.start([consumer], tx);
    await postbox.publishAll(tx, [{ ...placed, eventType: "order.seen" }, placed]);

    await assert.rejects(relay.drain(), /beside the handler's transaction/);
    await assert.rejects(relay.drain(), /must not commit/);
    await relay.drain();
  });
});

test("the test relay follows a handler's delayed event, in a transaction and after commits", async () => {
  const overdue = { ...placed, eventType: "order.overdue", jsonText: '"🎁"', delayMs: 3_600_000 };
  const consumer = postbox.consumer("billing").on("order.placed", 1, (tx) => postbox.publish(tx, overdue));

  async function check(tx?: Connection): Promise<void> {
    const relay = await TestRelay.start([consumer], tx);
    await (tx ? postbox.publish(tx, placed) : transaction(pool, (own) => postbox.publish(own, placed)));
    assert.deepEqual(
      (await relay.drain()).map(({ aggregateId }) => aggregateId),
      ["🛒"],
    );

    await relay.advance(overdue.delayMs);
    assert.deepEqual(
      (await relay.drain()).map(({ payload }) => String(payload)),
      [overdue.jsonText],
    );
  }

  await transaction(pool, check);
  await check();
});

test("a write beside the transaction needs the way out", async () => {
  const run = (handler: () => Promise<unknown>): Promise<void> =>
    transaction(pool, (tx) => handle(postbox.consumer("billing").fallback(handler), tx, placed));

  for (const write of [
    (): Promise<unknown> => pool.execute(`DELETE FROM ${schema}.outbox`),
    (): Promise<unknown> => transaction(pool, (other) => postbox.publish(other, placed)),
  ]) {
    await assert.rejects(run(write), /mysql-server\.test\.mjs:\d+.* beside/);
    await run(() => outsideTransaction(write));
  }
});

test("the rollback of a nested transaction fails the outer one only if another ran concurrently", async () => {
  async function nest(tx: Connection, end: "commit" | "rollback", work?: () => Promise<void>): Promise<void> {
    await tx.beginTransaction();
    await work?.();
    await tx[end]();
  }

  await assert.rejects(
    transaction(pool, (tx) => Promise.all([nest(tx, "rollback"), nest(tx, "commit")])),
    /one at a time/,
  );
  await transaction(pool, (tx) => nest(tx, "commit", () => nest(tx, "rollback")));
});

test("a handler that asks for an isolation level gets it or fails", async (t) => {
  const serializable = createPool(address).on("connection", (connection) => {
    void connection.query("SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE");
  });
  t.after(() => serializable.end());

  const consumer = postbox.consumer("booking").fallback(async (tx) => {
    await tx.query("SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE").catch(() => undefined);
    await tx.beginTransaction();
    await tx.commit();
  });

  // The refused statement must not change the level that a retry finds on its connection.
  for (let attempt = 1; attempt <= 2; attempt += 1) {
    const run = transaction(pool, (tx) => handle(consumer, tx, placed));
    await assert.rejects(
      run,
      /level SERIALIZABLE, but its transaction has REPEATABLE-READ; hint: .* each new connection/,
    );
  }
  await transaction(serializable, (tx) => handle(consumer, tx, placed));

  for (const statement of [
    "SET TRANSACTION ISOLATION LEVEL READ COMMITTED",
    "set @@transaction_isolation='read-committed'",
  ]) {
    await assert.rejects(
      transaction(pool, (tx) => tx.query({ sql: statement })),
      /level READ-COMMITTED/,
    );
  }
});

test("code may wrap tx.query", async (t) => {
  await transaction(pool, async (tx) => {
    const query = t.mock.fn(tx.query.bind(tx));
    tx.query = query;

    await tx.query("SELECT 1");
    assert.equal(query.mock.callCount(), 1);
  });
});

test("a schedule is stored, replaced and removed in the caller's transaction", async () => {
  const nightly = { name: "nightly", cron: "0 3 * * *", eventType: "report.due" };
  const store = (fields: object): Promise<void> =>
    transaction(pool, (tx) => postbox.storeSchedule(tx, { ...nightly, ...fields }));
  const stored = async (): Promise<unknown[]> => {
    const [rows] = await admin.query<RowDataPacket[]>(`SELECT cron, event_type, payload, zone FROM ${schema}.schedule`);
    return rows.flatMap((row) => Object.values<unknown>(row));
  };

  await store({});
  assert.deepEqual(await stored(), ["0 3 * * *", "report.due", "{}", "UTC"]);

  await store({ payload: ["🛒"], zone: "Europe/Berlin" });
  await assert.rejects(store({ payload: "x".repeat(1_000_000) }), { name: "PayloadTooLargeError" });
  await assert.rejects(postbox.storeSchedule(pool, nightly), { name: "NotInTransactionError" });

  const undone = transaction(pool, async (tx) => {
    await postbox.removeSchedule(tx, "nightly");
    await postbox.storeSchedule(tx, { ...nightly, cron: "daily" });
  });
  await assert.rejects(undone, { name: "PostboxError", code: "PB012" });
  assert.deepEqual(await stored(), ["0 3 * * *", "report.due", '["🛒"]', "Europe/Berlin"]);

  await transaction(pool, (tx) => postbox.removeSchedule(tx, "nightly"));
  assert.deepEqual(await stored(), []);
});
