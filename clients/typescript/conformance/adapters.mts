// Connects each adapter as an application would. Each loads only its own packages, so that the driver starts quickly.
// Connections keep their driver's default settings, unless the library's page advises others.

import type { Postbox, PostboxOptions, PostgresPostbox } from "postbox";

export interface Connected<Tx> {
  postbox: Postbox<Tx>;
  transaction<T>(work: (tx: Tx) => Promise<T>): Promise<T>;
  sql(tx: Tx, text: string): Promise<unknown>;
  effect(tx: Tx, eventId: string, detail: string): Promise<unknown>;
  /** The adapter's own ways to end and to nest a transaction. Scripts use SQL for those that are missing. */
  commit?(tx: Tx): Promise<unknown> | undefined;
  rollback?(tx: Tx): Promise<unknown> | undefined;
  nest?(tx: Tx, work: (tx: Tx) => Promise<unknown>): Promise<unknown>;
  serializable?(tx: Tx, work: (tx: Tx) => Promise<unknown>): Promise<unknown>;
  /** Calls `use` with something that is not a transaction. */
  outside(kind: "pool" | "connection", use: (tx: Tx) => Promise<unknown>): Promise<unknown>;
  close(): Promise<unknown>;
}

/** The suite asks for features of PostgreSQL only where they exist. */
export function postboxOf(db: { postbox: unknown }): PostgresPostbox<unknown> {
  return db.postbox as PostgresPostbox<unknown>;
}

const POOL_SIZE = Number(process.env.POOL_SIZE ?? 10);
const INSERT = "INSERT INTO effect (event_id, detail) VALUES ($1, $2)";

async function pgPool(connectionString: string): Promise<import("pg").Pool> {
  const { Pool } = (await import("pg")).default; // older releases have no named exports
  return new Pool({ connectionString, max: POOL_SIZE });
}

/** Checks the adapter's types, and then forgets them. */
function connected<Tx>(adapter: Connected<Tx>): Connected<unknown> {
  return adapter;
}

export const ADAPTERS: Record<string, (url: string, options: PostboxOptions) => Promise<Connected<unknown>>> = {
  async pg(url, options) {
    const { createPostbox, transaction } = await import("postbox/pg");
    const pool = await pgPool(url);
    return connected({
      postbox: createPostbox(pool, options),
      transaction: (work) => transaction(pool, work),
      sql: (tx, text) => tx.query(text),
      effect: (tx, ...values) => tx.query(INSERT, values),
      async outside(kind, use) {
        if (kind === "pool") return use(pool as never);
        const client = await pool.connect();
        return use(client).finally(() => {
          client.release();
        });
      },
      close: () => pool.end(),
    });
  },

  async prisma(url, options) {
    const { createPostbox } = await import("postbox/prisma");
    const { PrismaPg } = await import("@prisma/adapter-pg");
    const { PrismaClient } = await import("./generated/client.js");
    const pool = await pgPool(url);
    const prisma = new PrismaClient({ adapter: new PrismaPg(pool, { disposeExternalPool: true }) });
    return connected({
      postbox: createPostbox(prisma, { ...options, pool }),
      transaction: (work) => prisma.$transaction(work, { maxWait: 60_000, timeout: 60_000 }),
      sql: (tx, text) => tx.$executeRawUnsafe(text),
      nest: (tx, work) => tx.$transaction(work),
      serializable: (tx, work) => tx.$transaction(work, { isolationLevel: "Serializable" }),
      effect: (tx, event_id, detail) => tx.effect.create({ data: { event_id, detail } }),
      outside: (_, use) => use(prisma as never),
      close: () => prisma.$disconnect(),
    });
  },

  async prisma8(url, options) {
    const { createPostbox } = await import("postbox/prisma8");
    const { connectPrisma8, execute } = await import("./prisma8.mjs");
    const pool = await pgPool(url);
    const db = connectPrisma8(pool);
    return connected({
      postbox: createPostbox(db, { ...options, pool }),
      transaction: (work) => db.transaction(work),
      sql: (tx, text) => execute(tx, text),
      nest: (tx, work) => tx.transaction(work),
      effect: (tx, event_id, detail) =>
        tx.execute(
          tx.raw.sql`INSERT INTO effect (event_id, detail) VALUES (${event_id}, ${detail})`.affectedCount().build(),
        ),
      outside: (_, use) => use(db as never),
      close: () => db.close().finally(() => pool.end()),
    });
  },

  async drizzle(url, options) {
    const { createPostbox } = await import("postbox/drizzle");
    const { sql } = await import("drizzle-orm");
    const { drizzle } = await import("drizzle-orm/node-postgres");
    const db = drizzle(await pgPool(url));
    return connected({
      postbox: createPostbox(db, options),
      transaction: (work) => db.transaction(work),
      sql: (tx, text) => tx.execute(text),
      rollback: (tx) => tx.rollback(),
      nest: (tx, work) => tx.transaction(work),
      serializable: (tx, work) => tx.setTransaction({ isolationLevel: "serializable" }).then(() => work(tx)),
      effect: (tx, id, detail) => tx.execute(sql`INSERT INTO effect (event_id, detail) VALUES (${id}, ${detail})`),
      outside: async (kind, use) =>
        use(kind === "pool" ? (db as never) : await db.transaction((tx) => Promise.resolve(tx))),
      close: () => db.$client.end(),
    });
  },

  async kysely(url, options) {
    const { createPostbox } = await import("postbox/kysely");
    const { Kysely, PostgresDialect, sql } = await import("kysely");
    const pool = await pgPool(url);
    const db = new Kysely<{ effect: { event_id: string; detail: string } }>({ dialect: new PostgresDialect({ pool }) });
    return connected({
      postbox: createPostbox(db, { ...options, pool }),
      transaction: (work) => db.transaction().execute(work),
      sql: (tx, text) => sql.raw(text).execute(tx),
      effect: (tx, event_id, detail) => tx.insertInto("effect").values({ event_id, detail }).execute(),
      outside: (kind, use) =>
        kind === "pool" ? use(db as never) : db.connection().execute((one) => use(one as never)),
      close: () => db.destroy(),
    });
  },

  async knex(url, options) {
    const { createPostbox } = await import("postbox/knex");
    const { default: connect } = await import("knex");
    // Knex logs to standard output by default.
    const knex = connect({
      client: "pg",
      connection: url,
      pool: { min: 0, max: POOL_SIZE },
      log: { warn: console.error, error: console.error },
    });
    return connected({
      postbox: createPostbox(knex, options),
      transaction: (work) => knex.transaction(work),
      sql: (tx, text) => tx.raw(text),
      commit: (tx) => tx.commit(),
      rollback: (tx) => tx.rollback(),
      nest: (tx, work) => tx.transaction(work),
      serializable: (tx, work) => tx.transaction(work, { isolationLevel: "serializable" }),
      effect: (tx, event_id, detail) => tx("effect").insert({ event_id, detail }),
      async outside(kind, use) {
        if (kind === "pool") return use(knex as never);
        const ended = await knex.transaction();
        await ended.commit();
        return use(ended);
      },
      close: () => knex.destroy(),
    });
  },

  async typeorm(url, options) {
    const { createPostbox } = await import("postbox/typeorm");
    const { DataSource } = await import("typeorm");
    const source = await new DataSource({ type: "postgres", url, poolSize: POOL_SIZE }).initialize();
    return connected({
      postbox: createPostbox(source, options),
      transaction: (work) => source.transaction(work),
      commit: (tx) => tx.queryRunner?.commitTransaction(),
      rollback: (tx) => tx.queryRunner?.rollbackTransaction(),
      nest: (tx, work) => tx.transaction(work),
      serializable: (tx, work) => tx.transaction("SERIALIZABLE", work),
      sql: (tx, text) => tx.query(text),
      effect: (tx, ...values) => tx.query(INSERT, values),
      outside: (kind, use) => use(kind === "pool" ? source.manager : source.createQueryRunner().manager),
      close: () => source.destroy(),
    });
  },

  async mysql2(url, options) {
    const { createPostbox, transaction } = await import("postbox/mysql2");
    const { createPool } = await import("mysql2/promise");
    const pool = createPool({ uri: url, connectionLimit: POOL_SIZE });
    return connected({
      postbox: createPostbox(pool, options),
      transaction: (work) => transaction(pool, work),
      sql: (tx, text) => tx.query(text),
      effect: (tx, ...values) => tx.execute(INSERT.replace(/\$\d/g, "?"), values),
      commit: (tx) => tx.commit(),
      rollback: (tx) => tx.rollback(),
      async nest(tx, work) {
        await tx.beginTransaction();
        try {
          await work(tx);
        } catch (error) {
          await tx.rollback();
          throw error;
        }
        await tx.commit();
      },
      async outside(kind, use) {
        if (kind === "pool") return use(pool);
        const connection = await pool.getConnection();
        return use(connection).finally(() => {
          connection.release();
        });
      },
      close: () => pool.end(),
    });
  },

  /** Puts the synchronous API behind the asynchronous one. The driver serves one request at a time. */
  async "better-sqlite3"(url, options) {
    const { createPostbox } = await import("postbox/better-sqlite3");
    const { default: Database } = await import("better-sqlite3");
    const db = new Database(url.replace("sqlite:", ""));
    const sqlite = createPostbox(db, options);
    const postbox: Omit<Postbox<unknown>, "worker" | "consumer"> = {
      publish: (_, ...args) => Promise.resolve(sqlite.publish(...args)),
      publishAll: (_, ...args) => Promise.resolve(sqlite.publishAll(...args)),
      nextSeq: (_, ...args) => Promise.resolve(sqlite.nextSeq(...args)),
      storeSchedule: (_, ...args) => Promise.resolve(sqlite.storeSchedule(...args)),
      removeSchedule: (_, ...args) => Promise.resolve(sqlite.removeSchedule(...args)),
      once: (_, ...args) => Promise.resolve(sqlite.once(...args)),
      acceptInOrder: (_, ...args) => Promise.resolve(sqlite.acceptInOrder(...args)),
      acceptNewer: (_, ...args) => Promise.resolve(sqlite.acceptNewer(...args)),
    };
    return {
      postbox: postbox as Postbox<unknown>,
      async transaction(work) {
        db.exec("BEGIN IMMEDIATE");
        try {
          const result = await work(db);
          db.exec("COMMIT");
          return result;
        } finally {
          if (db.inTransaction) db.exec("ROLLBACK");
        }
      },
      sql: (_, text) => Promise.resolve(db.exec(text)),
      effect: () => Promise.reject(new Error("SQLite has no worker")),
      outside: (_, use) => use(db),
      close: () => Promise.resolve(db.close()),
    };
  },
};
