// A worker declares its consumer, on PostgreSQL and MySQL.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test, type TestContext } from "node:test";
import { createPool } from "mysql2/promise";
import { Pool } from "pg";
import type { QueuedEvent, Worker, WorkerOptions } from "postbox";
import * as forMysql from "postbox/mysql2";
import * as forPg from "postbox/pg";
import { schemaSql } from "postbox/schema";
import { ADAPTERS } from "../conformance/adapters.mjs";
import { createDatabase, postgres } from "./databases.mjs";
import { server } from "./servers.mjs";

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

/** A new queue, for the consumer `mail`. */
interface Mail {
  /** `@` is the schema, and `#1` is a UUID. Returns the first value of a single query. */
  sql: (script: string) => Promise<string>;
  worker: (options: WorkerOptions) => Worker<unknown>;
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
  return JSON.parse(declaration, (key, value: unknown) => (key === "worker" ? undefined : value));
}

async function onPostgres(t: TestContext): Promise<Mail & { url: string }> {
  const database = await createDatabase();
  const pool = new Pool({ connectionString: database.url });
  t.after(() => pool.end().finally(database.drop));

  await pool.query(schemaSql("postgres", "queue"));
  return {
    url: database.url,
    sql: async (script) =>
      firstValue((await pool.query({ text: expand(script, "postbox", ""), rowMode: "array" })).rows),
    worker: (options) => forPg.createPostbox(pool).worker("mail", options),
  };
}

async function onMysql(t: TestContext): Promise<Mail> {
  const schema = `postbox_test_${randomUUID().replaceAll("-", "")}`;
  const pool = createPool({ uri: mysql.url ?? assert.fail("the test needs MySQL"), multipleStatements: true });
  t.after(() => pool.query(`DROP DATABASE ${schema}`).finally(() => pool.end()));

  // The server finds the end of a routine without the command-line client's delimiters.
  const script = schemaSql("mysql", "queue").replace(/^DELIMITER .*/gm, "");
  await pool.query(script.replaceAll(";;", ";").replaceAll("`postbox`", schema));
  return {
    sql: async (script) => firstValue((await pool.query({ sql: expand(script, schema, "X"), rowsAsArray: true }))[0]),
    worker: (options) => forMysql.createPostbox(pool, { schema }).worker("mail", options),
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

  check("the hint of an unhandled event unblocks its aggregate", async ({ sql, worker }) => {
    const applied: string[] = [];
    const apply = (_: unknown, event: QueuedEvent): Promise<unknown> => Promise.resolve(applied.push(event.eventType));
    await sql(placeAndPay);

    await worker({}).on("order.paid", 1, apply).runUntilEmpty(deadline());
    assert.equal(applied.length, 0);
    assert.equal(await sql("SELECT count(*) FROM @queue_declaration"), "0");
    assert.match(await sql("SELECT error FROM @queue WHERE id = 1"), /`declare: true`/);

    await sql("UPDATE @queue_lane SET due_at = '2000-01-01'");
    await worker({ declare: true }).on("order.paid", 1, apply).runUntilEmpty(deadline());
    assert.deepEqual(applied, ["order.paid"]);
  });

  check("types and policy are declared once, under the worker's id", async ({ sql, worker }) => {
    await sql(placeAndPay);
    const revision = await sql("SELECT revision + 1 FROM @queue_consumer");

    let seen = "";
    await worker({ declare: true, retry: { attemptsMax: 3, backoffMs: 2000, backoffMaxMs: 9000, deadBlocks: false } })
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
    });
  });

  check("a fallback declares all types", async ({ sql, worker }) => {
    await worker({ declare: true }).on("order.paid", 1, succeed).fallback(succeed).runUntilEmpty(deadline());
    assert.deepEqual(optionsOf(await sql("SELECT options FROM @queue_declaration")), { event_types: null });
  });

  check("a removed consumer is declared again", async ({ sql, worker }) => {
    await sql(placeAndPay);
    await worker({ declare: true })
      .on("order.paid", 1, () => sql(REMOVE))
      .runUntilEmpty(deadline());

    assert.equal(await sql("SELECT backoff_ms FROM @queue_consumer"), "1000");
  });

  check("an invalid declaration stops the worker", async ({ sql, worker }) => {
    for (const backoffMs of [0, 1.5, NaN]) {
      const invalid = worker({ declare: true, retry: { backoffMs } }).fallback(succeed);
      await assert.rejects(invalid.run(deadline()), { code: "PB012", message: /backoff_ms must be/ });
    }
    assert.equal(await sql("SELECT count(*) FROM @queue_consumer"), "0");
  });

  check("an old queue needs a migration", async ({ sql, worker }) => {
    await sql(`${placeAndPay}; DROP ${routine} @declare_consumer`);

    const run = worker({ declare: true }).fallback(succeed).runUntilEmpty(deadline());
    await assert.rejects(run, { name: "NotInstalledError", message: /declare_consumer.*postbox migrate/ });
  });
}

postgres.test("conflicts and outages are retried", async (t) => {
  const { sql, worker } = await onPostgres(t);
  await sql(THREE_FAILURES);

  await worker({ declare: true, onError: () => undefined })
    .fallback(succeed)
    .runUntilEmpty(deadline());
  assert.equal(await sql("SELECT last_value FROM calls"), "4");
});

postgres.test("each ORM commits its declaration", async (t) => {
  const { sql, url } = await onPostgres(t);

  for (const name of ["prisma", "drizzle", "kysely", "knex", "typeorm"]) {
    const orm = (await ADAPTERS[name]?.(url, {})) ?? assert.fail(name);
    await orm.transaction(succeed); // Prisma and Kysely close only a pool that they have used

    const worker = orm.postbox.worker(name, { declare: true }).on("order.paid", 1, succeed);
    await worker.runUntilEmpty(deadline()).finally(() => orm.close());
  }
  assert.equal(await sql("SELECT count(*) FROM @queue_declaration"), "5");
});

postgres.test("a running worker takes no further handler", async (t) => {
  const worker = (await onPostgres(t)).worker({ declare: true }).on("order.paid", 1, succeed);
  const run = worker.runUntilEmpty(deadline());

  assert.throws(() => worker.on("order.placed", 1, succeed), /add all handlers before/);
  assert.throws(() => worker.fallback(succeed), /add all handlers before/);
  await run;
});

test("a policy needs declare", () => {
  const postbox = forPg.createPostbox(new Pool({ host: "/never-connected" }));
  assert.throws(() => postbox.worker("mail", { retry: { attemptsMax: 3 } }), /declare: true/);
});
