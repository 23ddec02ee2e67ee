// An unknown option is refused, also in a program that no compiler checks.

import assert from "node:assert/strict";
import { test } from "node:test";
import Database from "better-sqlite3";
import { MongoClient } from "mongodb";
import { createPool } from "mysql2/promise";
import { Pool } from "pg";
import * as forSqlite from "postbox/better-sqlite3";
import * as forExpress from "postbox/express";
import * as forFastify from "postbox/fastify";
import * as forMongodb from "postbox/mongodb";
import * as forMysql from "postbox/mysql2";
import * as forPg from "postbox/pg";

const pool = new Pool({ host: "/never-connected" });
const mysqlPool = createPool({ socketPath: "/never-connected" });
const postbox = forPg.createPostbox(pool);

test("an unknown option is refused, wherever it is set", () => {
  const options = { scheme: false };
  const uses = [
    () => forPg.createPostbox(pool, options as never),
    () => forMysql.createPostbox(mysqlPool, options as never),
    () => forSqlite.createPostbox(new Database(), options as never),
    () => forMongodb.createPostbox(new MongoClient("mongodb://%2Fnever-connected.sock").db("shop"), options as never),
    () => postbox.consumer("billing", options as never),
    () => forExpress.idempotent(postbox, options as never, () => undefined),
    () => forFastify.idempotent(postbox, options as never, () => undefined),
  ];

  for (const use of uses) assert.throws(use, { message: /^the option `scheme` is unknown; hint: use/ }, String(use));
});

test("an option without a value counts as not set", () => {
  assert.doesNotThrow(() => postbox.consumer("billing", { scheme: undefined } as never));
});
