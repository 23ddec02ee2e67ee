// `postbox/drizzle`: transactions of Drizzle on node-postgres. Drizzle's types for ESM and for CommonJS do not match
// each other, so the signatures here describe only what is called.

import { EventEmitter } from "node:events";
import { sql } from "drizzle-orm";
import { privateMember } from "../core/private-members.js";
import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { notInTransaction } from "../sql/failure.js";
import { checkPool, isIdle, type PgPool } from "../sql/pg-pool.js";
import type { Rows } from "../sql/postgres.js";

interface Transaction {
  execute(query: never): PromiseLike<unknown>;
  rollback(): never;
}

/**
 * Creates postbox for a database of `drizzle-orm/node-postgres` on a pool. A transaction is the argument of
 * `db.transaction(async (tx) => ..)`.
 */
export function createPostbox<Tx extends Transaction>(
  db: { readonly $client: PgPool; transaction<T>(work: (tx: Tx) => Promise<T>): Promise<T> },
  options: PostboxOptions = {},
): PostgresPostbox<Tx> {
  checkPool(db.$client, "create the database with drizzle(pool) of drizzle-orm/node-postgres");
  return new PostgresPostbox<Tx>(
    {
      async query(tx, { parts, values }) {
        // Drizzle lets a transaction run statements after it has ended, which only its client can tell.
        if (
          !(tx as Partial<Transaction>).rollback ||
          isIdle(privateMember("drizzle-orm", tx, "session.client", "warn"))
        ) {
          throw notInTransaction("pass the tx of db.transaction(..)");
        }

        const query = sql(parts as TemplateStringsArray, ...values);
        return ((await tx.execute(query as never)) as { rows: Rows }).rows;
      },
      isTransaction: (tx) =>
        "rollback" in tx && privateMember("drizzle-orm", tx, "session.client", "ignore") instanceof EventEmitter,
      connect: (loan) => loan.borrow(db.$client),
      transaction(loan, work) {
        loan.expect(db.$client, "guarded");
        return db.transaction((tx) => {
          if (loan.client) return work(tx);
          throw new TypeError("Drizzle's transaction took no client from its pool; hint: install only one copy of pg");
        });
      },
      nestsWith: ["transaction"],
      nestsConcurrently: true,
      pool: () => db.$client,
    },
    options,
  );
}
