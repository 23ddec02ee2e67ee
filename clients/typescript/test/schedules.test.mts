// Schedules on PostgreSQL with each adapter, and on the stores that have none.

import assert from "node:assert/strict";
import { test as unitTest } from "node:test";
import Database from "better-sqlite3";
import { MongoClient } from "mongodb";
import { InvalidEventError, NotInTransactionError, PayloadTooLargeError, type Schedule } from "postbox";
import * as forSqlite from "postbox/better-sqlite3";
import * as forMongo from "postbox/mongodb";
import { transaction } from "postbox/pg";
import { handle } from "postbox/testing";
import { ADAPTERS } from "../conformance/adapters.mjs";
import { event, pool, postbox, postgresTest as test, url } from "./support.mjs";

const NIGHTLY: Schedule = { name: "nightly", cron: "0 3 * * *", eventType: "report.due" };

async function stored(name: string): Promise<string[]> {
  const select = `
    SELECT concat_ws('|', cron, event_type, payload, zone) AS fields
    FROM postbox.schedule
    WHERE name = $1`;
  const { rows } = await pool.query<{ fields: string }>(select, [name]);
  return rows.map((row) => row.fields);
}

function store(schedule: Schedule): Promise<void> {
  return transaction(pool, (tx) => postbox.storeSchedule(tx, schedule));
}

for (const name of ["pg", "prisma", "prisma8", "drizzle", "kysely", "knex", "typeorm"]) {
  test(`${name} stores, replaces and removes a schedule in the caller's transaction`, async (t) => {
    const connect = ADAPTERS[name] ?? assert.fail("no such adapter");
    const db = await connect(url, {});
    t.after(() => db.close());
    const schedule = { ...NIGHTLY, name };

    await db.transaction((tx) => db.postbox.storeSchedule(tx, schedule));
    assert.deepEqual(await stored(name), ["0 3 * * *|report.due|{}|UTC"]);

    const changed = { ...schedule, payload: { id: 2n ** 63n - 1n }, zone: "Europe/Berlin" };
    await db.transaction((tx) => db.postbox.storeSchedule(tx, changed));

    const undone = db.transaction(async (tx) => {
      await db.postbox.removeSchedule(tx, name);
      await db.postbox.storeSchedule(tx, { ...schedule, cron: "daily" });
    });
    await assert.rejects(undone, { name: "PostboxError", code: "PB012", message: /five fields/ });
    assert.deepEqual(await stored(name), ['0 3 * * *|report.due|{"id":9223372036854775807}|Europe/Berlin']);

    await db.transaction((tx) => db.postbox.removeSchedule(tx, name));
    assert.deepEqual(await stored(name), []);

    const outside = db.outside("pool", (tx) => db.postbox.storeSchedule(tx, schedule));
    await assert.rejects(outside, NotInTransactionError);
  });
}

test("a schedule's payload is checked like an event's", async () => {
  await assert.rejects(store({ ...NIGHTLY, payload: { total: NaN } }), InvalidEventError);
  await assert.rejects(store({ ...NIGHTLY, payload: "x".repeat(1_000_000) }), PayloadTooLargeError);
});

test("a consumer refuses a schedule beside its transaction", async () => {
  const consumer = postbox.consumer("billing").fallback(() => store(NIGHTLY));

  await transaction(pool, (tx) => assert.rejects(handle(consumer, tx, event()), /outsideTransaction/));
  assert.deepEqual(await stored(NIGHTLY.name), []);
});

unitTest("SQLite and MongoDB say that they have no schedules", () => {
  const sqlite = forSqlite.createPostbox(new Database(":memory:"));
  assert.throws(() => sqlite.storeSchedule(NIGHTLY), /SQLite has no schedules; hint/);
  assert.throws(() => sqlite.removeSchedule("nightly"), /SQLite has no schedules; hint/);

  // The client never connects.
  const client = new MongoClient("mongodb://localhost");
  const mongo = forMongo.createPostbox(client.db("shop"));
  const session = client.startSession();
  assert.throws(() => mongo.storeSchedule(session, NIGHTLY), /MongoDB has no schedules; hint/);
  assert.throws(() => mongo.removeSchedule(session, "nightly"), /MongoDB has no schedules; hint/);
});
