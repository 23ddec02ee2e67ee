// The worker's four rules with Prisma 8, and the errors for a client that does not fit its adapter. guards.test.mts and
// handles.test.mts have the cases that all adapters share.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { EventEmitter, once } from "node:events";
import type { TestContext } from "node:test";
import { setTimeout as delay } from "node:timers/promises";
import { PrismaPg } from "@prisma/adapter-pg";
import { Pool } from "pg";
import { type ConsumerOptions, type Handler, NotInstalledError, NotInTransactionError } from "postbox";
import * as forPrisma7 from "postbox/prisma";
import { createPostbox } from "postbox/prisma8";
import { published, TestRelay } from "postbox/testing";
import { PrismaClient } from "../conformance/generated/client.js";
import { connectPrisma8, execute, type Prisma8 } from "../conformance/prisma8.mjs";
import { consumerWithEvent, outcome, QUIET } from "./queue.mjs";
import { committed, event, pool, postgresTest as test, url } from "./support.mjs";
import { until } from "./until.mjs";

type Tx = Parameters<Parameters<Prisma8["transaction"]>[0]>[0];

interface Shop {
  db: Prisma8;
  own: Pool;
  postbox: ReturnType<typeof createPostbox<Tx>>;
  /** Runs one event until it is applied or dead. An invoice with the event's id counts as its effect. */
  apply: (handler: Handler<Tx>, options?: ConsumerOptions) => Promise<Applied>;
}

interface Applied {
  result: string;
  isBilled: boolean;
  errors: unknown[];
}

const swallow = (): undefined => undefined;
const bill: Handler<Tx> = (tx, { eventId }) => tx.orm.public.Invoice.create({ id: eventId });

/** The pool has one connection, so a client that is leaked or left broken fails the next step. */
async function open(t: TestContext, prismaOptions?: Parameters<typeof connectPrisma8>[1]): Promise<Shop> {
  await pool.query('CREATE TABLE IF NOT EXISTS "Invoice" (id text PRIMARY KEY)');
  t.mock.method(console, "error", swallow);

  const own = new Pool({ connectionString: url, max: 1 }).on("error", swallow);
  const db = connectPrisma8(own, prismaOptions);
  const postbox = createPostbox(db, { pool: own });
  t.after(() => db.close().finally(() => own.end()));

  async function apply(handler: Handler<Tx>, options?: ConsumerOptions): Promise<Applied> {
    const id = await consumerWithEvent();
    const errors: unknown[] = [];
    const settings = { ...QUIET, retry: { attemptsMax: 2 }, onError: (error: unknown) => errors.push(error) };
    const consumer = postbox.consumer(id, { ...settings, ...options }).fallback(handler);

    await until("the event is applied or dead", async () => {
      await consumer.runUntilEmpty();
      return /^(applied|dead)/.test(await outcome(id));
    });

    const invoice = await db.orm.public.Invoice.where({ id }).first();
    return { result: await outcome(id), isBilled: invoice !== null, errors };
  }

  return { db, own, postbox, apply };
}

test("prisma8: an event is published in its transaction, with all kinds of parameters", async (t) => {
  const { db, postbox } = await open(t);
  const fields = { aggregateId: "2030-01-01T00:00:00.000Z", headers: { tenant_id: "a? $1 '" } };

  await db.transaction(async (tx) => {
    await postbox.publish(tx, event({ ...fields, delayMs: 1000, aggregateSeq: 1n, binary: Buffer.from([0]) }));
    await postbox.publishAll(tx, [event(fields), event({ ...fields, json: "large".repeat(1_000) })]);
    await postbox.audit(tx, { entity: "order", id: 1, action: "placed" });

    const events = await published(postbox, tx);
    assert.deepEqual(
      events.map(({ aggregateId, headers }) => ({ aggregateId, headers })),
      [fields, fields, fields],
    );
    assert.deepEqual([await postbox.once(tx, "billing", 1), await postbox.once(tx, "billing", 1)], [true, false]);
  });

  const ended = await db.transaction((tx) => Promise.resolve(tx));
  for (const none of [db, ended]) await assert.rejects(postbox.publish(none as Tx, event()), NotInTransactionError);

  const absent = createPostbox(db, { pool, schema: "absent" });
  await assert.rejects(
    db.transaction((tx) => absent.publish(tx, event())),
    NotInstalledError,
  );
});

test("prisma8: the first transaction applies its event, although Prisma first borrows a client for a check", async (t) => {
  const { apply } = await open(t);
  assert.deepEqual(await apply(bill), { result: "applied", isBilled: true, errors: [] });
});

test("prisma8: a transaction moves to the next client if Prisma discards a stale one", async (t) => {
  const { db, own, postbox, apply } = await open(t);
  await db.transaction(() => Promise.resolve());

  const stale = await own.connect();
  const query = t.mock.method(stale, "query", () => Promise.reject(new Error("the connection is silent")));
  stale.release();

  // Prisma checks a client that has been idle for a second.
  const now = t.mock.method(Date, "now", () => new Date().getTime() + 60_000);
  await TestRelay.start([postbox.consumer("billing")]);
  now.mock.restore();

  assert.equal(query.mock.callCount(), 1);
  assert.deepEqual(await apply(bill), { result: "applied", isBilled: true, errors: [] });
});

test("prisma8: a write that its handler does not await fails the event", async (t) => {
  const { apply } = await open(t);
  const { result, isBilled } = await apply((tx, received) => {
    void Promise.resolve(bill(tx, received)).catch(swallow);
    return Promise.resolve();
  });

  assert.match(result, /^dead: tx was used after its handler had ended/);
  assert.equal(isBilled, false);
});

test("prisma8: Prisma's own timeout does not end a slow handler", async (t) => {
  const { apply } = await open(t, { transactionOptions: { timeout: 1 } });
  const applied = await apply((tx, received) => delay(20).then(() => bill(tx, received)));
  assert.deepEqual(applied, { result: "applied", isBilled: true, errors: [] });
});

for (const [title, mistake, expected] of [
  ["throws", () => Promise.reject(new Error("no tax rate")), /^dead: no tax rate/],
  ["swallows an SQL error", (tx) => execute(tx, "SELECT 1 / 0").catch(swallow), /^dead: .*ignored an error/],
  ["commits", (tx) => execute(tx, "COMMIT"), /^dead: .*must not commit/],
  ["rolls back", (tx) => execute(tx, "ROLLBACK"), /^dead: /],
  ["loses its connection", (tx) => execute(tx, "SELECT pg_terminate_backend(pg_backend_pid())"), /^dead: .*terminat/],
  ["leaves a savepoint open", (tx) => Promise.race([tx.transaction(() => delay(50)), delay(10)]), /^dead: /],
] satisfies [string, (tx: Tx) => Promise<unknown>, RegExp][]) {
  test(`prisma8: a handler that ${title} leaves no effect`, async (t) => {
    const { apply } = await open(t);
    const { result, isBilled } = await apply(async (tx, received) => {
      await bill(tx, received);
      await mistake(tx);
    });

    assert.match(result, expected);
    assert.equal(isBilled, false);
    assert.equal((await apply(bill)).isBilled, true);
  });
}

test("prisma8: a handler that hangs in a statement times out without an effect", async (t) => {
  const { apply } = await open(t);
  const { result, isBilled } = await apply(
    async (tx, received) => {
      await bill(tx, received);
      await execute(tx, "SELECT pg_sleep(60)");
    },
    { timeoutMs: 200, retry: { attemptsMax: 1 } },
  );

  assert.match(result, /^dead: .*timeout/);
  assert.equal(isBilled, false);
});

test("prisma8: a model that outlives its handler writes nothing", async (t) => {
  const { db, apply } = await open(t);
  const id = randomUUID();
  const late: Promise<unknown>[] = [];

  await apply((tx) => {
    const invoices = tx.orm.public.Invoice;
    for (const ms of [0, 20]) late.push(delay(ms).then(() => invoices.create({ id }).catch(swallow)));
    return Promise.reject(new Error("no tax rate"));
  });

  assert.deepEqual(new Set(await Promise.all(late)), new Set([undefined]));
  assert.equal(await db.orm.public.Invoice.where({ id }).first(), null);
});

test("prisma8: a statement that middleware delays beyond the handler's end reaches no connection", async (t) => {
  const gate = new EventEmitter();
  const id = randomUUID();
  const slow = {
    name: "slow",
    async beforeEncode({ sql }: { sql: string }): Promise<void> {
      if (!sql.includes(id)) return;

      gate.emit("entered");
      await once(gate, "open");
    },
  };
  const { db, apply } = await open(t, { middleware: [slow] });

  let late: Promise<unknown> = Promise.resolve();
  const applying = apply(
    async (tx) => {
      const entered = once(gate, "entered");
      late = execute(tx, `INSERT INTO "Invoice" VALUES ('${id}')`).catch(swallow);
      await entered;
      throw new Error("no tax rate");
    },
    { retry: { attemptsMax: 1 }, statementTimeoutMs: 2000 },
  );

  await applying;
  gate.emit("open");
  assert.equal(await late, undefined);
  assert.equal(await db.orm.public.Invoice.where({ id }).first(), null);
});

test("prisma8: a nested transaction is a savepoint", async (t) => {
  const { apply } = await open(t);
  const applied = await apply(async (tx, received) => {
    const failing = tx.transaction(async (nested) => {
      await bill(nested, received);
      await execute(nested, "SELECT 1 / 0");
    });

    await assert.rejects(failing, /division by zero/);
    await tx.transaction((nested) => bill(nested, received));
  });

  assert.deepEqual(applied, { result: "applied", isBilled: true, errors: [] });
});

/** Prisma needs fewer promise steps than this to send a statement, so a sweep tries every order. */
const MICROTASKS_MAX = 70;

/** Fails after the given number of microtasks while `publishing` runs, as a sibling in `Promise.all` does. */
type Race = (publishing: Promise<unknown>) => Promise<unknown>;

/** Runs `work` for each delay, and expects that neither its invoice nor its event is committed. */
async function sweep(work: (id: string, race: Race) => Promise<unknown>): Promise<void> {
  const survivors = [];

  for (let microtasks = 0; microtasks <= MICROTASKS_MAX; microtasks += 1) {
    const id = randomUUID();
    const started: Promise<unknown>[] = [];
    const fail = async (): Promise<never> => {
      for (let step = 0; step < microtasks; step += 1) await Promise.resolve();
      throw new Error("no tax rate");
    };

    await work(id, (publishing) => {
      started.push(publishing);
      return Promise.all([publishing, fail()]);
    });
    assert.equal((await Promise.allSettled(started)).length, 1);

    const invoices = (await pool.query('SELECT FROM "Invoice" WHERE id = $1', [id])).rows.length;
    const events = await committed(id);
    if (invoices > 0 || events > 0) survivors.push({ microtasks, invoices, events });
  }

  assert.deepEqual(survivors, []);
}

async function place(postbox: Shop["postbox"], tx: Tx, id: string, race: Race): Promise<void> {
  await tx.orm.public.Invoice.create({ id });
  await race(postbox.publish(tx, event({ aggregateId: id })));
}

for (const [mode, prismaOptions] of [
  ["without cursors", {}],
  ["with cursors", { cursor: {} }],
] as const) {
  test(`prisma8: an event that races its transaction's rollback is not published, ${mode}`, async (t) => {
    const { db, postbox } = await open(t, prismaOptions);

    await sweep(async (id, race) => {
      const placing = db.transaction((tx) => place(postbox, tx, id, race));
      await assert.rejects(placing, /no tax rate/);
    });
  });

  test(`prisma8: an event that races its savepoint's rollback is not published, ${mode}`, async (t) => {
    const { db, postbox } = await open(t, prismaOptions);

    await sweep(async (id, race) => {
      const outer = event();
      await db.transaction(async (tx) => {
        const placing = tx.transaction((nested) => place(postbox, nested, id, race));
        await assert.rejects(placing, /no tax rate/);
        await postbox.publish(tx, outer);
      });

      assert.equal(await committed(outer.aggregateId), 1);
    });
  });
}

test("prisma8: an event that races the rollback of a handler's savepoint is not published", async (t) => {
  const { postbox, apply } = await open(t);

  await sweep(async (id, race) => {
    const applied = await apply(async (tx, received) => {
      const placing = tx.transaction((nested) => place(postbox, nested, id, race));
      await assert.rejects(placing, /no tax rate/);
      await bill(tx, received);
    });

    assert.deepEqual(applied, { result: "applied", isBilled: true, errors: [] });
  });
});

test("prisma8: a publish that a rollback overtakes is refused with a hint", async (t) => {
  const { db, postbox } = await open(t);

  await db.transaction(async (tx) => {
    let publishing: Promise<unknown> = Promise.resolve();
    const failing = tx.transaction(async (nested) => {
      publishing = postbox.publish(nested, event());
      await Promise.all([publishing, Promise.reject(new Error("no tax rate"))]);
    });

    await assert.rejects(failing, /no tax rate/);
    await assert.rejects(publishing, { name: "NotInTransactionError", message: /hint: await each call/ });
  });
});

test("prisma 7: an event that races its transaction's rollback is not published", async (t) => {
  const { own } = await open(t);
  const prisma = new PrismaClient({ adapter: new PrismaPg(own) });
  const postbox = forPrisma7.createPostbox(prisma, { pool: own });

  await sweep(async (id, race) => {
    const placing = prisma.$transaction(async (tx) => {
      await tx.$executeRaw`INSERT INTO "Invoice" VALUES (${id})`;
      await race(postbox.publish(tx, event({ aggregateId: id })));
    });
    await assert.rejects(placing, /no tax rate/);
  });
});

test("prisma8: a serialization failure uses no attempt", async (t) => {
  const { apply } = await open(t);
  let calls = 0;

  const { result } = await apply(async (tx) => {
    calls += 1;
    if (calls <= 3) await execute(tx, "DO $$ BEGIN RAISE serialization_failure; END $$");
  });
  assert.equal(result, "applied");
});

test("prisma8: a pool that Prisma does not use ends the consumer with a hint", async (t) => {
  const { db } = await open(t);
  const consumer = createPostbox(db, { pool }).consumer(await consumerWithEvent());
  await assert.rejects(consumer.fallback(bill).runUntilEmpty(), /took no client from postbox's pool; hint/);
});

test("prisma8: each adapter refuses the other version's client at once, and names the right one", async (t) => {
  const { db } = await open(t);
  const prisma7 = new PrismaClient({ adapter: new PrismaPg(pool) });

  assert.throws(() => forPrisma7.createPostbox(db as never), /supports Prisma 7.*postbox\/prisma8.*install prisma@7/);
  assert.throws(() => createPostbox(prisma7 as never, { pool }), /needs Prisma 8.*postbox\/prisma$/);
  assert.throws(() => createPostbox(db, undefined as never), /needs a Pool/);
});
