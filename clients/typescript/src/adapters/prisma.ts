// `postbox/prisma`: interactive transactions of Prisma on PostgreSQL. Prisma's types are generated for each
// application, so this module describes only what it calls.

import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { notInTransaction } from "../sql/failure.js";
import { checkPool, type PgPool } from "../sql/pg-pool.js";
import type { Rows } from "../sql/postgres.js";

/** The longest time that Node's timers hold, which is 24 days. Prisma cannot turn its timeout off. */
const TIMEOUT_MS = 2 ** 31 - 1;
/** Prisma waits 2 seconds for a connection by default, which a busy pool exceeds. */
const WAIT_MS_MAX = 30_000;

interface Queryable {
  $queryRawUnsafe(query: string, ...values: unknown[]): PromiseLike<unknown>;
}

interface Client<Tx> {
  $transaction<T>(work: (tx: Tx) => Promise<T>, options?: { timeout?: number; maxWait?: number }): Promise<T>;
}

/** What `$transaction` passes to its callback. The client itself does not fit, because it has `$connect`. */
type Transaction<Prisma> = Omit<Prisma, "$connect" | "$disconnect" | "$on" | "$use" | "$extends"> & {
  $connect?: never;
};

/**
 * Creates postbox for a Prisma client. A transaction is the argument of `prisma.$transaction(async (tx) => ..)`.
 *
 * @param options.pool The pool that you gave to `PrismaPg`. With it, workers listen for new events between polls.
 */
export function createPostbox<Prisma extends Queryable & { $connect: unknown; $transaction: unknown }>(
  prisma: Prisma,
  options: PostboxOptions & { pool?: PgPool | undefined } = {},
): PostgresPostbox<Transaction<Prisma>> {
  if (options.pool) checkPool(options.pool, "pass the pool of PrismaPg");
  const client = prisma as Client<Transaction<Prisma>>;
  return new PostgresPostbox<Transaction<Prisma>>(
    {
      async query(tx, statement) {
        if ((tx as { $connect?: unknown }).$connect) throw notInTransaction("pass the tx of prisma.$transaction(..)");
        return (await (tx as unknown as Queryable).$queryRawUnsafe(statement.numbered, ...statement.values)) as Rows;
      },
      transaction: (work) => client.$transaction(work, { timeout: TIMEOUT_MS, maxWait: WAIT_MS_MAX }),
      pool: () => options.pool,
    },
    options,
  );
}
