// A consumer is right without options: its defaults, its refusals, and its share of a pool.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import type { TestContext } from "node:test";
import { Pool } from "pg";
import { cancellationSignal, type Consumer, type ConsumerOptions } from "postbox";
import { createPostbox, transaction } from "postbox/pg";
import { ADAPTERS } from "../conformance/adapters.mjs";
import { PLACED, queueOrder } from "./orders.mjs";
import { outcome, QUIET } from "./queue.mjs";
import { committed, event, pool, postbox, postgresTest as test, url } from "./support.mjs";
import { until } from "./until.mjs";

const succeed = (): Promise<void> => Promise.resolve();
const hang = (): Promise<unknown> => once(cancellationSignal(), "abort");

/** Runs the consumers while `check` runs. */
async function running(consumers: Consumer<unknown>[], check: () => Promise<void>): Promise<void> {
  const stop = new AbortController();
  const runs = Promise.all(consumers.map((consumer) => consumer.run({ signal: stop.signal })));

  try {
    await Promise.race([check(), runs]);
  } finally {
    stop.abort();
    await runs;
  }
}

async function queueOrders(consumer: string, count: number): Promise<void> {
  for (let order = 1; order <= count; order += 1) await queueOrder(consumer, String(order));
}

function poolOf(t: TestContext, max: number): Pool {
  const own = new Pool({ connectionString: url, max });
  t.after(() => own.end());
  return own;
}

/** The concurrency that the consumer's running worker has reported. */
async function concurrencyOf(consumer: string): Promise<number | undefined> {
  const select = "SELECT concurrency FROM postbox.queue_worker WHERE consumer = $1";
  return (await pool.query<{ concurrency: number }>(select, [consumer])).rows[0]?.concurrency;
}

test("the database stores the default policy and concurrency, and options replace single values", async () => {
  const defaults = { attempts_max: 300, backoff_ms: 1000, backoff_max_ms: 300_000, concurrency: 8 };
  const cases: [ConsumerOptions, Partial<typeof defaults>][] = [
    [{}, {}],
    [{ retry: { backoffMs: 50, attemptsMax: undefined }, concurrency: undefined }, { backoff_ms: 50 }],
    [{ retry: { attemptsMax: 3 } }, { attempts_max: 3 }],
    [{ concurrency: 2 }, { concurrency: 2 }],
  ];
  const select = `
    SELECT attempts_max, backoff_ms::integer, backoff_max_ms::integer, concurrency
    FROM postbox.queue_worker w, postbox.queue_policy(w.consumer, w.id)
    WHERE w.consumer = $1`;

  for (const [options, changed] of cases) {
    const name = randomUUID();

    await running([postbox.consumer(name, options).on("order.placed", 1, succeed)], async () => {
      await until("the consumer runs", async () => (await concurrencyOf(name)) !== undefined);
      assert.deepEqual((await pool.query(select, [name])).rows, [{ ...defaults, ...changed }]);
    });
  }
});

test("a type without a handler does not block its order", async () => {
  const name = randomUUID();
  const applied: string[] = [];
  await queueOrder(name, "1", [PLACED, { eventType: "order.paid" }]);

  await postbox
    .consumer(name)
    .on("order.paid", 1, (_tx, { eventType }) => Promise.resolve(applied.push(eventType)))
    .runUntilEmpty();

  assert.deepEqual(applied, ["order.paid"]);
  assert.equal(await outcome(name), "applied");
});

test("other orders go on while one call hangs, and that call times out after a minute", async (t) => {
  const name = randomUUID();
  const mailed: string[] = [];
  const timers = t.mock.method(globalThis, "setTimeout");
  await queueOrder(name, "hanging");
  await queueOrders(name, 10);

  const mail = postbox.consumer(name, { ...QUIET, retry: { backoffMs: 300_000 } });
  mail.onWithoutTransaction("order.placed", 1, async ({ aggregateId }) => {
    if (aggregateId === "hanging") await hang();
    else mailed.push(aggregateId);
  });

  await running([mail], async () => {
    await until("the other orders have mail", () => mailed.length === 10);

    // Only the hanging handler is still watched, so this stands for the minute that passes.
    for (const { arguments: args } of timers.mock.calls) if (args[1] === 60_000) args[0]();

    const hasTimedOut = async (): Promise<boolean> => (await outcome(name)).includes("timeout of 60000 ms");
    await until("the call has timed out", hasTimedOut);
  });
});

for (const adapter of ["pg", "prisma", "prisma8", "drizzle", "kysely", "knex", "typeorm"]) {
  test(`${adapter}: a consumer refuses a write through the pool`, async (t) => {
    const db = (await ADAPTERS[adapter]?.(url, {})) ?? assert.fail(adapter);
    t.after(() => db.close());
    t.mock.method(console, "error", () => undefined);

    const name = randomUUID();
    const invoice = `INSERT INTO postbox.outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '${name}', 'b')`;
    await queueOrder(name, "1");

    await db.postbox
      .consumer(name, { retry: { attemptsMax: 3, backoffMs: 1 } })
      .on("order.placed", 1, () => db.outside("pool", async (global) => await db.sql(global, invoice)))
      .runUntilEmpty();

    assert.match(await outcome(name), /beside the handler's transaction/);
    assert.equal(await committed(name), 0);
  });
}

for (const [size, expected] of [
  [1, 1],
  [2, 1],
  [4, 3],
] as const) {
  test(`two consumers work on a pool of ${size} without a warning, and one alone runs ${expected} at once`, async (t) => {
    const own = createPostbox(poolOf(t, size));
    const warnings: string[] = [];
    const concurrencies = new Set<number | undefined>();
    const options = { onWarning: (message: string) => warnings.push(message) };

    async function consumerWithOrders(): Promise<Consumer<unknown>> {
      const name = randomUUID();
      await queueOrders(name, 4);

      return own.consumer(name, options).on("order.placed", 1, async (tx) => {
        concurrencies.add(await concurrencyOf(name));

        // A run until empty waits for a relay to deliver the events that are due.
        await own.publish(tx, event({ aggregateId: `pool of ${size}`, delayMs: 3_600_000 }));
      });
    }

    await pool.query("DELETE FROM postbox.outbox");
    await (await consumerWithOrders()).runUntilEmpty();
    assert.deepEqual([...concurrencies], [expected]);

    const both = [await consumerWithOrders(), await consumerWithOrders()];
    await Promise.all(both.map((consumer) => consumer.runUntilEmpty()));
    assert.equal(await committed(`pool of ${size}`), 12);

    // The database also warns, if the test is slow, that no relay runs.
    assert.doesNotMatch(String(warnings), /pool/);
  });
}

test("two consumers whose handlers hang leave connections for a third and for requests", async (t) => {
  const shared = poolOf(t, 10);
  const own = createPostbox(shared);
  const names = [randomUUID(), randomUUID(), randomUUID()] as const;
  const options = { ...QUIET, shutdownTimeoutMs: 0 };
  let hanging = 0;

  const slow = names.slice(0, 2).map((name) =>
    own.consumer(name, options).on("order.placed", 1, () => {
      hanging += 1;
      return hang();
    }),
  );
  const quick = own.consumer(names[2], options).on("order.placed", 1, succeed);
  await queueOrders(names[0], 8);
  await queueOrders(names[1], 8);

  await running([...slow, quick], async () => {
    await until("both have used their shares", () => hanging === 6);
    await transaction(shared, (tx) => own.publish(tx, event()));

    await queueOrders(names[2], 3);
    await until("the third has applied its events", async () => (await outcome(names[2])) === "applied");
    assert.deepEqual(await Promise.all(names.map(concurrencyOf)), [3, 3, 3]);
  });
});

test("a small pool does not limit handlers without a transaction", async (t) => {
  const name = randomUUID();
  const mail = createPostbox(poolOf(t, 2)).consumer(name).onWithoutTransaction("order.placed", 1, succeed);

  await running([mail], () => until("it runs 8 at once", async () => (await concurrencyOf(name)) === 8));
});
