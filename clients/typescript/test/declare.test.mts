// A worker declares its consumer, on PostgreSQL and MySQL.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import type { TestContext } from "node:test";
import { createPool } from "mysql2/promise";
import { Client, Pool } from "pg";
import { type Consumer, type ConsumerOptions, outsideTransaction, type QueuedEvent } from "postbox";
import * as forMysql from "postbox/mysql2";
import * as forPg from "postbox/pg";
import { schemaSql } from "postbox/schema";
import { ADAPTERS } from "../conformance/adapters.mjs";
import { createDatabase, postgres } from "./databases.mjs";
import { server } from "./servers.mjs";
import { until } from "./until.mjs";

const mysql = server("TEST_MYSQL_URL", "a MySQL or MariaDB server on which you may create databases");

const EVENTS = `
  INSERT INTO @queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
    aggregate_id, event_type, schema_version, content_type, headers)
  VALUES
    ('mail', #1, 1, #1, 'new', false, now(), 'order', 'order', '1', 'order.placed', 1, 'text/plain', '{}'),
    ('mail', #1, 2, #2, 'new', false, now(), 'order', 'order', '1', 'order.paid', 1, 'text/plain', '{}');

  INSERT INTO @queue_lane (consumer, lane, head, due_at)
  VALUES ('mail', #1, 1, '2000-01-01');

  UPDATE @queue_consumer
  SET backoff_ms = 300000, lease_ms = 3600000`;
const REMOVE = "BEGIN; DELETE FROM @queue_receiver; DELETE FROM @queue_consumer; COMMIT";
const OWN_DECLARATION = `
  SELECT d.options
  FROM @queue_declaration d
  JOIN @queue_worker w ON w.id = d.declarer`;
const THREE_FAILURES = `
  CREATE SEQUENCE calls;

  CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$
  BEGIN
    CASE nextval('calls')
      WHEN 1 THEN RAISE serialization_failure;
      WHEN 2 THEN RAISE deadlock_detected;
      WHEN 3 THEN PERFORM pg_terminate_backend(pg_backend_pid());
      ELSE NULL;
    END CASE;
    RETURN NEW;
  END $$;

  CREATE TRIGGER conflict BEFORE INSERT ON postbox.queue_declaration
  FOR EACH ROW EXECUTE FUNCTION conflict()`;
const ONLY_AN_ERROR = `
  DROP PROCEDURE postbox.dispatch_leases;

  CREATE PROCEDURE postbox.dispatch_leases(text, text, text, integer, text, integer, integer, text,
    INOUT events text DEFAULT NULL, INOUT status text DEFAULT NULL)
  LANGUAGE sql AS $$
    SELECT '[]', '{"lost": [], "is_drained": true, "lease_ms": 1000,
      "warnings": [{"code": "lost", "subject": "", "text": "it is lost", "level": "error"}]}'
  $$`;

const MIGRATION_NEEDED = /missing or older than this library.*hint: run `postbox migrate`.*"Upgrading from 0.7.0"/;

/** A new queue, for the consumer `mail`. */
interface Mail {
  /** `@` is the schema, and `#1` is a UUID. Returns the first value of a single query. */
  sql: (script: string) => Promise<string>;
  drop: () => Promise<unknown>;
  /** Installs the queue in a schema that does not exist. */
  install: () => Promise<unknown>;
  consumer: (options?: ConsumerOptions) => Consumer<unknown>;
}

const deadline = (): { signal: AbortSignal } => ({ signal: AbortSignal.timeout(120_000) });
const succeed = (): Promise<void> => Promise.resolve();

function expand(script: string, schema: string, uuidPrefix: string): string {
  return script.replaceAll("@", `${schema}.`).replace(/#(\d)/g, (_, n: string) => `${uuidPrefix}'${n.repeat(32)}'`);
}

function firstValue(rows: unknown): string {
  return String((rows as unknown[][] | undefined)?.[0]?.[0]);
}

function optionsOf(declaration: string): unknown {
  return JSON.parse(declaration, (key, value: unknown) => (/^(worker|process)$/.test(key) ? undefined : value));
}

async function onPostgres(t: TestContext): Promise<Mail & { url: string }> {
  const database = await createDatabase();
  const pool = new Pool({ connectionString: database.url });
  t.after(() => pool.end().finally(database.drop));

  const install = (): Promise<unknown> => pool.query(schemaSql("postgres", "queue"));
  await install();
  return {
    install,
    drop: () => pool.query("DROP SCHEMA postbox CASCADE"),
    url: database.url,
    sql: async (script) =>
      firstValue((await pool.query({ text: expand(script, "postbox", ""), rowMode: "array" })).rows),
    consumer: (options) => forPg.createPostbox(pool).consumer("mail", options),
  };
}

async function onMysql(t: TestContext): Promise<Mail> {
  const schema = `postbox_test_${randomUUID().replaceAll("-", "")}`;
  const pool = createPool({ uri: mysql.url ?? assert.fail("the test needs MySQL"), multipleStatements: true });
  t.after(() => pool.query(`DROP DATABASE IF EXISTS ${schema}`).finally(() => pool.end()));

  // The server finds the end of a routine without the command-line client's delimiters.
  const script = schemaSql("mysql", "queue").replace(/^DELIMITER .*/gm, "");
  const install = (): Promise<unknown> => pool.query(script.replaceAll(";;", ";").replaceAll("`postbox`", schema));
  await install();
  return {
    install,
    drop: () => pool.query(`DROP DATABASE ${schema}`),
    sql: async (script) => firstValue((await pool.query({ sql: expand(script, schema, "X"), rowsAsArray: true }))[0]),
    consumer: (options) => forMysql.createPostbox(pool, { schema }).consumer("mail", options),
  };
}

for (const { name, host, open, call, routine } of [
  { name: "PostgreSQL", host: postgres, open: onPostgres, call: "SELECT", routine: "FUNCTION" },
  { name: "MySQL", host: mysql, open: onMysql, call: "CALL", routine: "PROCEDURE" },
]) {
  const placeAndPay = `${call} @subscribe('mail'); ${EVENTS}`;

  const check = (title: string, body: (mail: Mail) => Promise<void>): unknown =>
    host.test(`${name}: ${title}`, async (t) => {
      t.mock.method(console, "error", () => undefined);
      t.mock.method(console, "warn", () => undefined);
      await body(await open(t));
    });

  check("a type without a handler does not block its aggregate", async ({ sql, consumer }) => {
    const applied: string[] = [];
    const apply = (_: unknown, event: QueuedEvent): Promise<unknown> => Promise.resolve(applied.push(event.eventType));
    await sql(placeAndPay);

    await consumer().on("order.paid", 1, apply).runUntilEmpty(deadline());
    assert.deepEqual(applied, ["order.paid"]);
  });

  check("no worker changes the attempts that a migration has declared", async ({ sql, consumer }) => {
    await sql(`${call} @declare_consumer('mail', '{"attempts_max": 3}'); ${EVENTS}`);

    const stored: string[] = [];
    const note = async (): Promise<unknown> => stored.push(await sql("SELECT attempts_max FROM @queue_consumer"));
    const stop = new AbortController();

    await consumer({ retry: { backoffMs: 5 } })
      .fallback(() =>
        note().finally(() => {
          stop.abort();
        }),
      )
      .run(stop);
    await consumer({ retry: { attemptsMax: 7 } })
      .fallback(note)
      .runUntilEmpty(deadline());

    assert.deepEqual(stored, ["3", "3"]);
  });

  check("types and policy are declared once, under the worker's id", async ({ sql, consumer }) => {
    await sql(placeAndPay);
    const revision = await sql("SELECT revision + 1 FROM @queue_consumer");

    let seen = "";
    await consumer({
      retry: { attemptsMax: 3, backoffMs: 2000, backoffMaxMs: 9000, deadBlocks: false },
      rate: "3000/m",
    })
      .on("order.paid", 1, async () => (seen = await sql(OWN_DECLARATION)))
      .on("order.paid", 2, succeed)
      .on("l'été", 1, succeed)
      .runUntilEmpty(deadline());

    assert.equal(await sql("SELECT revision FROM @queue_consumer"), revision);
    assert.deepEqual(optionsOf(seen), {
      event_types: ["l'été", "order.paid"],
      attempts_max: 3,
      backoff_ms: 2000,
      backoff_max_ms: 9000,
      dead_blocks: false,
      rate: "3000/m",
      order: "arrival",
      timeout_ms: 60_000,
    });
  });

  check("a fallback declares all types", async ({ sql, consumer }) => {
    await consumer().on("order.paid", 1, succeed).fallback(succeed).runUntilEmpty(deadline());
    assert.deepEqual(optionsOf(await sql("SELECT options FROM @queue_declaration")), {
      event_types: null,
      order: "arrival",
      timeout_ms: 60_000,
    });
  });

  check("a timeout beyond the database's limit is declared as none", async ({ sql, consumer }) => {
    await consumer({ timeoutMs: 2_000_000_001 }).fallback(succeed).runUntilEmpty(deadline());
    assert.deepEqual(optionsOf(await sql("SELECT options FROM @queue_declaration")), {
      event_types: null,
      order: "arrival",
      timeout_ms: 0,
    });
  });

  check("a removed consumer is declared again", async ({ sql, consumer }) => {
    await sql(placeAndPay);
    await consumer()
      .on("order.paid", 1, () => outsideTransaction(() => sql(REMOVE)))
      .runUntilEmpty(deadline());

    assert.equal(await sql("SELECT backoff_ms FROM @queue_consumer"), "1000");
  });

  check("an invalid declaration stops the worker", async ({ sql, consumer }) => {
    for (const backoffMs of [0, 1.5, NaN]) {
      const invalid = consumer({ retry: { backoffMs } }).fallback(succeed);
      await assert.rejects(invalid.run(deadline()), { code: "PB012", message: /backoff_ms must be/ });
    }
    assert.equal(await sql("SELECT count(*) FROM @queue_consumer"), "0");
  });

  check("on an older queue, running until empty takes nothing and names the step", async ({ sql, consumer }) => {
    await sql(`${placeAndPay}; DROP ${routine} @join_queue`);

    const run = consumer().fallback(succeed).runUntilEmpty(deadline());
    await assert.rejects(run, { name: "NotInstalledError", message: MIGRATION_NEEDED });
    assert.equal(await sql("SELECT count(*) FROM @queue"), "2");
  });

  check(
    "a worker waits for a missing queue, says so once, and then works",
    async ({ sql, drop, install, consumer }) => {
      await drop();
      const warnings: string[] = [];
      const stop = new AbortController();
      const run = consumer({ onWarning: (message) => warnings.push(message) })
        .fallback(succeed)
        .run(stop);

      try {
        await until("the worker waits", () => warnings.length > 0);
        await install();
        await until("the worker has joined", async () => (await sql("SELECT count(*) FROM @queue_worker")) === "1");
      } finally {
        stop.abort();
        await run;
      }

      assert.match(String(warnings[0]), MIGRATION_NEEDED);
      assert.equal(warnings.filter((warning) => warning.includes("the worker waits")).length, 1);
    },
  );

  check("a waiting worker stops when it is asked to", async ({ drop, consumer }) => {
    await drop();
    const warnings: string[] = [];
    const stop = new AbortController();

    function onWarning(message: string): void {
      warnings.push(message);
      stop.abort();
    }

    await consumer({ onWarning }).fallback(succeed).run(stop);
    assert.equal(warnings.length, 1);
  });
}

postgres.test("conflicts and outages are retried", async (t) => {
  const { sql, consumer } = await onPostgres(t);
  await sql(THREE_FAILURES);

  await consumer({ onError: () => undefined })
    .fallback(succeed)
    .runUntilEmpty(deadline());
  assert.equal(await sql("SELECT last_value FROM calls"), "4");
});

postgres.test("a warning with the level error is logged as an error", async (t) => {
  const log = t.mock.method(console, "error", () => undefined);
  const { sql, consumer } = await onPostgres(t);
  await sql(ONLY_AN_ERROR);

  await consumer().fallback(succeed).runUntilEmpty(deadline());
  assert.deepEqual(log.mock.calls[0]?.arguments, ["postbox: consumer mail: it is lost [lost]"]);

  const errors: string[] = [];
  await consumer({ onError: (error) => errors.push(String(error)) })
    .fallback(succeed)
    .runUntilEmpty(deadline());
  assert.deepEqual(errors, ["PostboxError: it is lost [lost]"]);
});

postgres.test("each ORM commits its declaration", async (t) => {
  const { sql, url } = await onPostgres(t);

  for (const name of ["prisma", "drizzle", "kysely", "knex", "typeorm"]) {
    const orm = (await ADAPTERS[name]?.(url, {})) ?? assert.fail(name);
    await orm.transaction(succeed); // Prisma and Kysely close only a pool that they have used

    const consumer = orm.postbox.consumer(name).on("order.paid", 1, succeed);
    await consumer.runUntilEmpty(deadline()).finally(() => orm.close());
  }
  assert.equal(await sql("SELECT count(*) FROM @queue_declaration"), "5");
});

postgres.test("each ORM recognises a missing queue", async (t) => {
  t.mock.method(console, "error", () => undefined);
  const { drop, url } = await onPostgres(t);
  await drop();

  for (const name of ["prisma", "prisma8", "drizzle", "kysely", "knex", "typeorm"]) {
    const orm = (await ADAPTERS[name]?.(url, {})) ?? assert.fail(name);
    await orm.transaction(succeed); // Prisma and Kysely close only a pool that they have used

    const run = orm.postbox.consumer(name).fallback(succeed).runUntilEmpty(deadline());
    await assert.rejects(run, MIGRATION_NEEDED, name).finally(() => orm.close());
  }
});

postgres.test("a running worker takes no further handler", async (t) => {
  const consumer = (await onPostgres(t)).consumer().on("order.paid", 1, succeed);
  const run = consumer.runUntilEmpty(deadline());

  assert.throws(() => consumer.on("order.placed", 1, succeed), /add all handlers before/);
  assert.throws(() => consumer.fallback(succeed), /add all handlers before/);
  await run;
});

postgres.test("a waiting worker repeats its reason once a minute", async (t) => {
  const { drop, consumer } = await onPostgres(t);
  await drop();

  // Each try is a query, and moves the clock by 25 seconds.
  const now = performance.now.bind(performance);
  const query = t.mock.method(Client.prototype, "query");
  t.mock.method(performance, "now", () => now() + query.mock.callCount() * 25_000);

  const stop = new AbortController();
  const tries: number[] = [];

  function onWarning(): void {
    if (tries.push(query.mock.callCount()) === 2) stop.abort();
  }

  await consumer({ listen: false, onWarning }).fallback(succeed).run(stop);
  assert.deepEqual(tries, [1, 4]);
});
