// `postbox/kysely`: transactions of Kysely on PostgreSQL. Kysely's types for ESM and for CommonJS do not match each
// other, so the signatures here describe only what is called.

import { CompiledQuery, type DatabaseConnection, type Kysely, type KyselyPlugin } from "kysely";
import { privateMember } from "../core/private-members.js";
import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { overlay } from "../session/lifetime.js";
import type { Loan } from "../session/loan.js";
import type { Result } from "../session/session.js";
import { notInTransaction } from "../sql/failure.js";
import { checkPool, type PgPool } from "../sql/pg-pool.js";
import type { Rows } from "../sql/postgres.js";
import type { Statement } from "../sql/statement.js";

const POOL_HINT = "pass one Pool to both new PostgresDialect({ pool }) and createPostbox(db, { pool })";

/** Adding a plugin is the way to get a copy of an instance with an executor of its own. */
const NO_CHANGE: KyselyPlugin = {
  transformQuery: ({ node }) => node,
  transformResult: ({ result }) => Promise.resolve(result),
};

interface Executor {
  provideConnection: <T>(consumer: (connection: DatabaseConnection) => Promise<T>) => Promise<T>;
}

interface Transaction {
  readonly isTransaction: boolean;
  executeQuery(query: never): Promise<{ rows: unknown[] }>;
}

/**
 * Creates postbox for a Kysely instance with `PostgresDialect`. A transaction is the argument of
 * `db.transaction().execute(async (tx) => ..)`, or the result of `db.startTransaction().execute()`.
 *
 * @param options.pool The dialect's pool. A consumer refuses to start without it if a handler has a transaction. With
 * it, any consumer listens for new events, closes connections that hang, and handles pg's `error` events. Publishing does
 * not need it.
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
      isTransaction: (tx) =>
        (tx.isTransaction as unknown) === true && privateMember("kysely", tx, "getExecutor", "ignore") !== undefined,
      async connect(loan) {
        const executor = executorOf(db);
        loan.fallback = (statement) => executor.provideConnection((connection) => send(connection, statement));
        if (!options.pool) return;

        // Borrowing through Kysely runs the dialect's hooks for the connection.
        loan.expect(options.pool, "plain");
        await loan.asOrm(() => executor.provideConnection(() => Promise.resolve()));
      },
      transaction(loan, work) {
        // Kysely would take each wrapped client for a new connection, so its own connection object is wrapped instead.
        if (options.pool) loan.expect(options.pool, "plain");
        return guardInstance(db, loan)
          .transaction()
          .execute((tx) => {
            if (options.pool) loan.requireClient("Kysely", POOL_HINT);

            loan.logLateCalls(executorOf(tx), "executeQuery");
            return work(tx);
          });
      },
      pool: () => options.pool,
      missingPoolHint: options.pool ? undefined : POOL_HINT,
    },
    options,
  );
}

function executorOf(db: unknown): Executor {
  const executor = (privateMember("kysely", db, "getExecutor", "throw") as () => Executor).call(db);
  privateMember("kysely", executor, "provideConnection", "throw");
  return executor;
}

async function send(connection: DatabaseConnection, statement: Statement): Promise<Result> {
  const query = CompiledQuery.raw(statement.numbered, [...statement.values]);
  return (await connection.executeQuery<Result[number]>(query)).rows;
}

/** Returns a copy of the instance whose connection belongs to the loan. */
function guardInstance<Db>(db: Db, loan: Loan): Db {
  const copy = (db as Kysely<unknown>).withPlugin(NO_CHANGE);

  executorOf(copy).provideConnection = (consumer) =>
    executorOf(db).provideConnection((connection) => {
      loan.fallback = (statement) => send(connection, statement);

      const check = (): void => {
        const refusal = loan.refusal();
        if (refusal) throw refusal;
      };
      return consumer(overlay(connection, {}, check));
    });
  return copy as Db;
}
