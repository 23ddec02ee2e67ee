// What happens to a MySQL connection's statements after a failure. A fake connection makes its moment exact.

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

test("a running statement fails when its connection is closed", async () => {
  const readOnly = Object.assign(new Error("The server is read-only"), { errno: 1290, sqlState: "HY000" });
  const connection = {
    connection: {},
    destroy: () => undefined,
    query: (text: string): Promise<unknown> =>
      text === "UPDATE" ? new Promise(() => undefined) : Promise.resolve([{ serverStatus: 1 }]),
  };
  const pool = { getConnection: () => Promise.resolve(connection) };

  let statement: Promise<unknown> = Promise.resolve();
  const running = transaction(pool as never, (tx) => {
    statement = tx.query("UPDATE");
    return Promise.all([statement, Promise.reject(readOnly)]);
  });
  await assert.rejects(running, readOnly);
  await assert.rejects(statement, /the connection is closed/);
});
