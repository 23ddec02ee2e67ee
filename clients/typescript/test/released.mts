// Runs a release's compiled tests in the current folder: `released.mjs VERSION CORRECTED_FILE`.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { readdirSync, readFileSync } from "node:fs";
import { Client } from "pg";
import { schemaSql } from "postbox/schema";
import { createDatabase } from "./databases.mjs";

const [version, correctedFile = ""] = process.argv.slice(2);
const corrected = readFileSync(correctedFile, "utf8")
  .split("\n")
  .map((line) => line.split(" | "))
  .filter(([release]) => release === version)
  .map(([, name = ""]) => name.replace(/[^\w ]/g, "\\$&"));

const { TEST_MONGODB_URL } = process.env;
const files = readdirSync("build/test")
  .filter((name) => name.includes(".test.") && (TEST_MONGODB_URL || !name.startsWith("mongodb")))
  .map((name) => `build/test/${name}`);

// Node.js 20 can only select tests, and it selects all if the pattern matches their root.
const pattern = `^(?!(${["<root>", "", ...corrected].join("|")})$)`;
const options = ["--test", "--test-concurrency=1", "--test-reporter=tap", `--test-name-pattern=${pattern}`];

const database = await createDatabase();
try {
  const client = new Client(database.url);
  const parts = ["outbox", "queue", "requests", "audit"] as const;
  await client.connect();
  await client.query(parts.map((part) => schemaSql("postgres", part)).join("")).finally(() => client.end());

  const env = { ...process.env, DATABASE_URL: database.url, MONGODB_URL: TEST_MONGODB_URL };
  const { status, stdout, stderr } = spawnSync(process.execPath, [...options, ...files], { env, encoding: "utf8" });
  console.log(stdout, stderr);

  assert.equal(status, 0, "a test has failed");
  assert.ok(/^# pass [1-9]/m.test(stdout), "no test has run");
} finally {
  await database.drop();
}
