// `setupSql` installs all that a consumer needs. mysql-server.test.mts runs MySQL's script.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Pool } from "pg";
import { createPostbox, transaction } from "postbox/pg";
import { setupSql } from "postbox/schema";
import { TestRelay } from "postbox/testing";
import { createDatabase, postgres } from "./databases.mjs";

postgres.test("setup installs the outbox and the queue, turns commit order on, and can run again", async (t) => {
  const database = await createDatabase();
  const pool = new Pool({ connectionString: database.url });
  t.after(() => pool.end().finally(database.drop));

  for (let run = 0; run < 2; run += 1) {
    await pool.query(setupSql("postgres"));
    assert.deepEqual((await pool.query("SELECT postbox.commit_order()")).rows, [{ commit_order: true }]);
  }

  const postbox = createPostbox(pool);
  const placed = { aggregateType: "order", aggregateId: 1, eventType: "order.placed" };
  const billing = postbox.consumer("billing");
  billing.on("order.placed", 1, (tx) => postbox.publish(tx, { ...placed, eventType: "order.billed" }));
  await billing.runUntilEmpty();

  // Commit order uses deferred triggers, which the test relay runs after each handler.
  await transaction(pool, async (tx) => {
    const relay = await TestRelay.start([billing], tx);
    await postbox.publish(tx, placed);
    assert.equal((await relay.drain()).length, 2);
  });
});

test("SQLite has no setup", () => {
  assert.throws(() => setupSql("sqlite" as never), /SQLite has no queue.*hint/);
});
