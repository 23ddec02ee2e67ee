// `postbox/kysely`: transactions of Kysely on PostgreSQL. Kysely's types for ESM and for CommonJS do not match each
// other, so the signatures here describe only what is called.

import { CompiledQuery } from "kysely";
import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { notInTransaction } from "../sql/failure.js";
import { checkPool, type PgPool } from "../sql/pg-pool.js";
import type { Rows } from "../sql/postgres.js";

interface Transaction {
  readonly isTransaction: boolean;
  executeQuery(query: never): Promise<{ rows: unknown[] }>;
}

/**
 * Creates postbox for a Kysely instance with `PostgresDialect`. A transaction is the argument of
 * `db.transaction().execute(async (tx) => ..)`, or the result of `db.startTransaction().execute()`.
 *
 * @param options.pool The dialect's pool. Pass it if you run a worker, which then listens for new events and handles
 * pg's `error` events. Unhandled, they end the process when a connection is lost.
 */
export function createPostbox<Tx extends Transaction>(
  db: { transaction(): { execute<T>(work: (tx: Tx) => Promise<T>): Promise<T> } },
  options: PostboxOptions & { pool?: PgPool | undefined } = {},
): PostgresPostbox<Tx> {
  if (options.pool) checkPool(options.pool, "pass the pool of PostgresDialect");
  return new PostgresPostbox<Tx>(
    {
      async query(tx, statement) {
        if (!tx.isTransaction) throw notInTransaction("pass the tx of db.transaction().execute(..)");
        const query = CompiledQuery.raw(statement.numbered, [...statement.values]);
        return (await tx.executeQuery(query as never)).rows as Rows;
      },
      transaction: (work) => db.transaction().execute(work),
      pool: () => options.pool,
    },
    options,
  );
}
