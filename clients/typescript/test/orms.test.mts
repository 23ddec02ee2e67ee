// Each ORM's migration tool installs the schema in a new database, and the ORM then publishes there.

import assert from "node:assert/strict";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { PrismaPg } from "@prisma/adapter-pg";
import { drizzle } from "drizzle-orm/node-postgres";
import { migrate } from "drizzle-orm/node-postgres/migrator";
import knex, { type Knex } from "knex";
import { CamelCasePlugin, Kysely, PostgresDialect, sql } from "kysely";
import { Migrator } from "kysely/migration";
import { Pool } from "pg";
import { NotInstalledError, type PostgresPostbox } from "postbox";
import * as forDrizzle from "postbox/drizzle";
import * as forKnex from "postbox/knex";
import * as forKysely from "postbox/kysely";
import * as forPrisma from "postbox/prisma";
import { published } from "postbox/testing";
import * as forTypeorm from "postbox/typeorm";
import { DataSource, type MigrationInterface, type QueryRunner } from "typeorm";
import { PrismaClient } from "../conformance/generated/client.js";
import { createDatabase } from "./databases.mjs";
import { event, postgresTest as test, SCHEMA, url } from "./support.mjs";

async function inNewDatabase(work: (connectionString: string) => Promise<void>): Promise<void> {
  const database = await createDatabase();
  await work(database.url).finally(database.drop);
}

/** The headers' check has question marks, and the id is text that an ORM might take for a date. */
async function check<Tx>(postbox: PostgresPostbox<Tx>, tx: Tx): Promise<void> {
  const fields = { aggregateId: "2030-01-01T00:00:00.000Z", headers: { tenant_id: "a?" } };
  await postbox.publish(tx, event({ ...fields, availableAt: new Date("2100-01-01") }));
  const [{ aggregateId, headers } = event()] = await published(postbox, tx);
  assert.deepEqual({ aggregateId, headers }, fields);
  assert.equal(await postbox.once(tx, "billing", 1), true);

  const jsonText = `[ "${"a?".repeat(3_000)}" ]`;
  await postbox.publishAll(tx, [event({ jsonText }), event()]);
  assert.equal(String((await published(postbox, tx)).at(-2)?.payload), jsonText);
}

test("Knex", () =>
  inNewDatabase(async (connection) => {
    const db = knex({ client: "pg", connection });
    const migrationSource: Knex.MigrationSource<string> = {
      getMigrations: () => Promise.resolve(["postbox"]),
      getMigrationName: (name) => name,
      getMigration: () =>
        Promise.resolve({ up: (tx: Knex) => tx.raw(SCHEMA.replaceAll("?", "\\?")), down: () => Promise.resolve() }),
    };
    await db.migrate.latest({ migrationSource });
    await db.transaction((tx) => check(forKnex.createPostbox(db), tx));
    const odd = forKnex.createPostbox(db, { schema: 'a?"b' });
    const absent = db.transaction((tx) => odd.publish(tx, event()));
    await assert.rejects(absent, NotInstalledError);
    await db.destroy();
  }));

test("Kysely, with a plugin that renames columns", () =>
  inNewDatabase(async (connectionString) => {
    const dialect = new PostgresDialect({ pool: new Pool({ connectionString }) });
    const db = new Kysely<object>({ dialect, plugins: [new CamelCasePlugin()] });
    const up = async (tx: Kysely<object>): Promise<void> => {
      await sql.raw(SCHEMA).execute(tx);
    };
    const provider = { getMigrations: () => Promise.resolve({ postbox: { up } }) } as const;
    assert.ifError((await new Migrator({ db, provider }).migrateToLatest()).error);
    await db.transaction().execute((tx) => check(forKysely.createPostbox(db), tx));
    await db.destroy();
  }));

test("TypeORM", () =>
  inNewDatabase(async (url) => {
    class Postbox1800000000000 implements MigrationInterface {
      up = (runner: QueryRunner): Promise<unknown> => runner.query(SCHEMA);
      down = (): Promise<void> => Promise.resolve();
    }
    const source = await new DataSource({ type: "postgres", url, migrations: [Postbox1800000000000] }).initialize();
    await source.runMigrations();
    await source.transaction((manager) => check(forTypeorm.createPostbox(source), manager));
    await source.destroy();
  }));

test("Drizzle, in a nested transaction", (t) =>
  inNewDatabase(async (connectionString) => {
    const migrationsFolder = mkdtempSync(join(tmpdir(), "postbox-"));
    t.after(() => {
      rmSync(migrationsFolder, { recursive: true });
    });
    mkdirSync(join(migrationsFolder, "meta"));
    const entries = [{ idx: 0, when: 1, tag: "0000_postbox", breakpoints: true }];
    writeFileSync(join(migrationsFolder, "meta/_journal.json"), JSON.stringify({ entries }));
    writeFileSync(join(migrationsFolder, "0000_postbox.sql"), SCHEMA);
    const db = drizzle(connectionString);
    await migrate(db, { migrationsFolder });
    await db.transaction((outer) => outer.transaction((tx) => check(forDrizzle.createPostbox(db), tx)));
    await db.$client.end();
  }));

test("Prisma, with an extended client", async () => {
  const prisma = new PrismaClient({ adapter: new PrismaPg({ connectionString: url }) }).$extends({});
  const postbox = forPrisma.createPostbox(prisma);
  await assert.rejects(postbox.publish(prisma as never, event()), { name: "NotInTransactionError" });
  const rollback = new Error("roll back");
  const run = prisma.$transaction((tx) => check(postbox, tx).then(() => Promise.reject(rollback)), {
    maxWait: 60_000,
    timeout: 60_000,
  });
  await assert.rejects(run, rollback);
  await prisma.$disconnect();
});
