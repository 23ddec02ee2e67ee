// `postbox/prisma8`: transactions of Prisma 8 on PostgreSQL, whose client shares no method with Prisma 7's. Its types
// depend on each application's contract, so this module describes only what it calls.

import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { type Lifetime, overlay } from "../session/lifetime.js";
import { enableRecheck, withRecheck } from "../session/recheck.js";
import { notInTransaction } from "../sql/failure.js";
import { checkPool, type PgPool } from "../sql/pg-pool.js";
import type { Rows } from "../sql/postgres.js";
import type { Statement } from "../sql/statement.js";

/** postbox sets its own deadlines, so this lifts the client's `transactionOptions.timeout`. */
const NO_TIMEOUT = { timeout: null };
const VALUE_COLUMN = { value: { codecId: "pg/text@1", nullable: true } };
const POOL_HINT = "pass one Pool to both postgres({ contract, pg: pool }) and createPostbox(db, { pool })";

/** What `db.transaction` passes to its callback. The client itself does not fit, because it lacks `invalidated`. */
interface Transaction {
  readonly invalidated: boolean;
  readonly orm: unknown;
}

interface RawQueries {
  readonly raw: {
    sql(parts: string[], ...values: string[]): { returnsRow(columns: object): { build(): unknown } };
  };
  query(plan: unknown): PromiseLike<Rows>;
}

/**
 * Creates postbox for a client of `@prisma/orm-postgres`. A transaction is the argument of
 * `db.transaction(async (tx) => ..)`.
 *
 * @param options.pool The pool that you gave to Prisma as `pg`.
 * @example
 * const db = postgres({ contract, pg: pool });
 * const postbox = createPostbox(db, { pool });
 */
export function createPostbox<Tx extends Transaction>(
  db: { transaction<T>(work: (tx: Tx) => PromiseLike<T>, options?: { timeout?: number | null }): Promise<T> },
  options: PostboxOptions & { pool: PgPool },
): PostgresPostbox<Tx> {
  if ("$transaction" in db) {
    throw new TypeError("postbox/prisma8 needs Prisma 8, but this client is older; hint: import postbox/prisma");
  }

  checkPool((options as typeof options | undefined)?.pool, POOL_HINT);
  enableRecheck(options.pool);

  return new PostgresPostbox<Tx>(
    {
      async query(tx, statement) {
        if (!isOpen(tx)) throw notInTransaction("pass the tx of db.transaction(..)");

        // Prisma sets `invalidated` before it ends a transaction or a savepoint, but still sends what it has accepted.
        return withRecheck(
          () => (isOpen(tx) ? undefined : notInTransaction("await each call of postbox before its transaction ends")),
          () => send(tx as Tx & RawQueries, statement),
        );
      },
      isTransaction: isOpen,
      connect: (loan) => loan.borrow(options.pool),
      transaction(loan, work) {
        // Prisma remembers each client's health by its identity, and would take a wrapped client for a stale one.
        loan.expect(options.pool, "guarded in place");

        return db.transaction((tx) => {
          loan.keep();
          if (loan.client) return work(guard(tx, loan.lifetime));
          throw new TypeError(`Prisma's transaction took no client from postbox's pool; hint: ${POOL_HINT}`);
        }, NO_TIMEOUT);
      },
      guard,
      nestsWith: ["transaction"],
      pool: () => options.pool,
    },
    options,
  );
}

function isOpen(tx: Partial<Transaction>): boolean {
  return tx.invalidated === false;
}

/** Prisma infers a parameter's type from its value, which it cannot do for null. */
async function send(tx: RawQueries, statement: Statement): Promise<Rows> {
  const parts: string[] = [];
  const values: string[] = [];
  let text = statement.parts[0] ?? "";

  for (const [index, value] of statement.values.entries()) {
    const following = statement.parts[index + 1] ?? "";

    if (value === null) {
      text += `NULL${following}`;
    } else {
      parts.push(text);
      values.push(value);
      text = following;
    }
  }

  const query = tx.raw.sql([...parts, text], ...values).returnsRow(VALUE_COLUMN);
  return await tx.query(query.build());
}

/** Makes the transaction's methods and models throw after the lifetime. */
function guard<Tx extends Transaction>(tx: Tx, lifetime: Lifetime): Tx {
  const check = (): void => {
    lifetime.check();
  };
  const members = {
    get orm(): unknown {
      check();
      return tx.orm;
    },
  };

  return overlay(tx, members, check);
}
