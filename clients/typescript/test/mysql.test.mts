// What reaches a MySQL connection after a deadlock. A fake connection makes the moment of the deadlock exact.

import assert from "node:assert/strict";
import { test } from "node:test";
import { transaction } from "postbox/mysql2";

test("no statement follows a deadlock, even if its error is swallowed", async () => {
  const deadlock = Object.assign(new Error("Deadlock found"), { errno: 1213, sqlState: "40001" });
  const sent: string[] = [];
  const connection = {
    connection: {},
    release: () => sent.push("release"),
    query(text: string): Promise<unknown> {
      sent.push(text);
      return text === "UPDATE" ? Promise.reject(deadlock) : Promise.resolve([{ serverStatus: 1 }]);
    },
  };
  const pool = { getConnection: () => Promise.resolve(connection) };

  const running = transaction(pool as never, (tx) => Promise.allSettled([tx.query("UPDATE"), tx.query("INSERT")]));
  await assert.rejects(running, { cause: deadlock });
  assert.deepEqual(sent.slice(sent.indexOf("UPDATE")), ["UPDATE", "ROLLBACK", "release"]);
});
