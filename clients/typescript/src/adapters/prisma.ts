// `postbox/prisma`: interactive transactions of Prisma 7 on PostgreSQL. Prisma's types are generated for each
// application, so this module describes only what it calls.

import { TIMER_MS_MAX } from "../core/deadline.js";
import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import type { Lifetime, Method } from "../session/lifetime.js";
import type { Result } from "../session/session.js";
import { notInTransaction } from "../sql/failure.js";
import { checkPool, type PgPool } from "../sql/pg-pool.js";
import type { Rows } from "../sql/postgres.js";
import type { Statement } from "../sql/statement.js";

const POOL_HINT = "pass one Pool to both new PrismaPg(pool) and createPostbox(prisma, { pool })";
/** postbox sets its own deadlines, and Prisma's cannot be turned off. */
const NO_TIMEOUTS = { timeout: TIMER_MS_MAX, maxWait: TIMER_MS_MAX };
/** A handwritten mock lacks some of these, and a generated one also has `$connect`. */
const RAW_METHODS = ["$queryRaw", "$queryRawUnsafe", "$executeRaw", "$executeRawUnsafe"];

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
 * Creates postbox for a client of Prisma 7. A transaction is the argument of `prisma.$transaction(async (tx) => ..)`.
 *
 * @param options.pool The pool that you gave to `PrismaPg`. A consumer refuses to start without it if a handler has a
 * transaction. With it, any consumer listens for new events and closes connections that hang. Publishing does not need it.
 * @throws TypeError for a client of Prisma 8, whose adapter is `postbox/prisma8`.
 */
export function createPostbox<Prisma extends Queryable & { $connect: unknown; $transaction: unknown }>(
  prisma: Prisma,
  options: PostboxOptions & { pool?: PgPool | undefined } = {},
): PostgresPostbox<Transaction<Prisma>> {
  if (isPrisma8(prisma)) {
    throw new TypeError(
      "postbox/prisma supports Prisma 7, but this client is Prisma 8's; hint: import createPostbox from " +
        "postbox/prisma8, or run `npm install prisma@7 @prisma/client@7 @prisma/adapter-pg@7`",
    );
  }

  if (options.pool) checkPool(options.pool, "pass the pool of PrismaPg");
  const client = prisma as Client<Transaction<Prisma>>;
  return new PostgresPostbox<Transaction<Prisma>>(
    {
      async query(tx, statement) {
        if ((tx as { $connect?: unknown }).$connect) throw notInTransaction("pass the tx of prisma.$transaction(..)");
        return (await send(tx, statement)) as Rows;
      },
      isTransaction: (tx) => !(tx as { $connect?: unknown }).$connect && RAW_METHODS.every((name) => name in tx),
      async connect(loan) {
        if (options.pool) await loan.borrow(options.pool);
        else loan.fallback = (statement) => send(prisma, statement);
      },
      transaction(loan, work) {
        if (options.pool) loan.expect(options.pool, "guarded");

        return client.$transaction((tx) => {
          if (options.pool) loan.requireClient("Prisma", POOL_HINT);

          loan.fallback = (statement) => send(tx, statement);
          return work(guard(tx, loan.lifetime));
        }, NO_TIMEOUTS);
      },
      guard,
      nestsWith: ["$transaction"],
      pool: () => options.pool,
      missingPoolHint: options.pool ? undefined : POOL_HINT,
    },
    options,
  );
}

/** A mock may lack any method, or the client itself, so this looks for what only Prisma 8 has. */
function isPrisma8(client: unknown): boolean {
  const { $queryRawUnsafe, orm, transaction } = (client ?? {}) as Record<string, unknown>;
  return $queryRawUnsafe === undefined && orm !== undefined && typeof transaction === "function";
}

function send(target: unknown, statement: Statement): PromiseLike<Result> {
  return (target as Queryable).$queryRawUnsafe(statement.numbered, ...statement.values) as PromiseLike<Result>;
}

/** Makes the methods of a transaction and of its models reject after the lifetime. */
function guard<T extends object>(target: T, lifetime: Lifetime): T {
  return new Proxy(target, {
    get(_, name): unknown {
      const value: unknown = Reflect.get(target, name);
      if (typeof value === "object" && value && "findMany" in value) return guard(value, lifetime);
      if (typeof value !== "function") return value;

      return (...args: unknown[]) => {
        const refusal = lifetime.refusal();
        return refusal ? Promise.reject(refusal) : (value as Method).apply(target, args);
      };
    },
  });
}
