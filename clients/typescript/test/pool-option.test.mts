// Kysely and Prisma 7 hide their pool, so a consumer gets it from the option `pool`.

import assert from "node:assert/strict";
import type { TestContext } from "node:test";
import { PrismaPg } from "@prisma/adapter-pg";
import { Kysely, PostgresDialect, sql } from "kysely";
import { Pool } from "pg";
import type { Postbox } from "postbox";
import * as forKysely from "postbox/kysely";
import * as forPrisma from "postbox/prisma";
import { handle, TestRelay } from "postbox/testing";
import { PrismaClient } from "../conformance/generated/client.js";
import { consumerWithEvent, outcome, QUIET } from "./queue.mjs";
import { committed, event, pool as otherPool, postgresTest as test, url } from "./support.mjs";

interface Orm<Tx> {
  /** The call that the hint shows. */
  call: string;
  createPostbox(options?: { pool: Pool }): Postbox<Tx>;
  transaction(work: (tx: Tx) => Promise<unknown>): Promise<unknown>;
  /** Runs a statement on the global client. */
  sql(text: string): Promise<unknown>;
}

const succeed = (): Promise<void> => Promise.resolve();
const write = (id: string): string => `
  INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type)
  VALUES ('order', '${id}', 'order.billed')`;

function isRefusal(problem: RegExp, call: string): (error: unknown) => boolean {
  return (error) => {
    assert.ok(error instanceof TypeError);
    assert.match(error.message, problem);
    assert.ok(error.message.endsWith(call), error.message);
    return true;
  };
}

function testOrm<Tx>(name: string, open: (pool: Pool) => Orm<Tx>): void {
  function connect(t: TestContext): { orm: Orm<Tx>; pool: Pool } {
    const pool = new Pool({ connectionString: url });
    t.after(() => pool.end());
    return { orm: open(pool), pool };
  }

  test(`${name}: a handler with a transaction needs the pool, which shows a write beside it`, async (t) => {
    const { orm, pool } = connect(t);
    const id = await consumerWithEvent();
    const handler = t.mock.fn(() => orm.sql(write(id)));

    const refused = orm.createPostbox().consumer(id, QUIET).fallback(handler);
    await assert.rejects(refused.run(), isRefusal(/no option `pool`/, orm.call));
    await assert.rejects(refused.runUntilEmpty(), isRefusal(/no option `pool`/, orm.call));
    assert.equal(handler.mock.callCount(), 0);

    t.mock.method(console, "error", () => undefined);
    await orm.createPostbox({ pool }).consumer(id, QUIET).fallback(handler).runUntilEmpty();
    assert.match(await outcome(id), /^dead: .*beside the handler's transaction/s);
    assert.equal(await committed(id), 0);
  });

  test(`${name}: another pool than the ORM's is refused`, async (t) => {
    const { orm } = connect(t);
    const id = await consumerWithEvent();
    const handler = t.mock.fn(succeed);
    t.mock.method(console, "error", () => undefined);

    const consumer = orm.createPostbox({ pool: otherPool }).consumer(id, QUIET).fallback(handler);
    await assert.rejects(consumer.runUntilEmpty(), isRefusal(/no client from postbox's pool/, orm.call));
    assert.equal(handler.mock.callCount(), 0);
  });

  test(`${name}: publishing and handlers without a transaction need no pool`, async (t) => {
    const { orm } = connect(t);
    const postbox = orm.createPostbox();
    const id = await consumerWithEvent();

    await postbox.consumer(id, QUIET).fallbackWithoutTransaction(succeed).runUntilEmpty();
    assert.equal(await outcome(id), "applied");

    await orm.transaction((tx) => postbox.publish(tx, event({ aggregateId: id })));
    assert.equal(await committed(id), 1);
  });

  test(`${name}: the test helpers need the pool, except with a mock`, async (t) => {
    const { orm } = connect(t);
    const postbox = orm.createPostbox();
    const handler = t.mock.fn(succeed);
    const consumer = postbox.consumer("billing").fallback(handler);

    const handling = orm.transaction((tx) => handle(consumer, tx, event()));
    await assert.rejects(handling, isRefusal(/no option `pool`/, orm.call));

    const relay = await TestRelay.start([consumer]);
    await orm.transaction((tx) => postbox.publish(tx, event()));
    await assert.rejects(relay.drain(), isRefusal(/no option `pool`/, orm.call));

    await handle(consumer, {} as Tx, event());
    assert.equal(handler.mock.callCount(), 1);
  });
}

testOrm<Kysely<object>>("kysely", (pool) => {
  const db = new Kysely<object>({ dialect: new PostgresDialect({ pool }) });

  return {
    call: "createPostbox(db, { pool })",
    createPostbox: (options) => forKysely.createPostbox<Kysely<object>>(db, options),
    transaction: (work) => db.transaction().execute(work),
    sql: (text) => sql.raw(text).execute(db),
  };
});

testOrm("prisma", (pool) => {
  const prisma = new PrismaClient({ adapter: new PrismaPg(pool) });

  return {
    call: "createPostbox(prisma, { pool })",
    createPostbox: (options) => forPrisma.createPostbox(prisma, options),
    transaction: (work) => prisma.$transaction(work, { maxWait: 60_000, timeout: 60_000 }),
    sql: (text) => prisma.$executeRawUnsafe(text),
  };
});
