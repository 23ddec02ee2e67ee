// `postbox/knex`: transactions of Knex on PostgreSQL.

import { EventEmitter } from "node:events";
import type { Knex } from "knex";
import { PostboxError } from "../core/errors.js";
import { privateMember } from "../core/private-members.js";
import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { intercept, type Lifetime, type Method } from "../session/lifetime.js";
import type { Loan } from "../session/loan.js";
import { checkIsolation } from "../session/nesting.js";
import { guardClient, type PgClient } from "../session/pg-client.js";
import { notInTransaction } from "../sql/failure.js";
import type { Rows } from "../sql/postgres.js";
import type { Statement } from "../sql/statement.js";

/** Creates postbox for a Knex instance with the client `pg`. A transaction comes from `knex.transaction(..)`. */
export function createPostbox(knex: Knex, options: PostboxOptions = {}): PostgresPostbox<Knex.Transaction> {
  const { dialect } = knex.client as Knex.Client;
  if (dialect !== "postgresql") throw new TypeError(`postbox/knex needs PostgreSQL, but the dialect is ${dialect}`);
  return new PostgresPostbox<Knex.Transaction>(
    {
      query,
      isTransaction: (tx) => tx.isTransaction === true && tx.client instanceof EventEmitter,
      async connect(loan) {
        await borrow(knex, loan);
      },
      async transaction(loan, work) {
        const connection = guardClient(await borrow(knex, loan), loan);
        const begun = async (tx: Knex.Transaction): Promise<void> => {
          loan.logLateCalls(tx.client as object, "acquireConnection");
          guardIsolation(tx, loan.lifetime);

          // Knex calls this even after BEGIN has failed.
          if (!tx.isCompleted()) await work(tx);
        };

        // By default, Knex reports success if the callback rolls back.
        await knex.transaction(begun, { connection, doNotRejectOnRollback: false });
      },
      nestsWith: ["transaction", "savepoint"],
      lender: () => ({
        pool: knex.client as object,
        size: privateMember("knex", knex, "client.pool.max", "warn") as number | undefined,
        lendsWith: "acquireConnection",
        runsWith: [],
      }),
    },
    options,
  );
}

async function query(tx: Knex.Transaction, { parts, values }: Statement): Promise<Rows> {
  if (!tx.isTransaction || tx.isCompleted()) throw notInTransaction("pass the trx of knex.transaction(..)");

  // Knex takes every question mark for a placeholder, even in the schema's quoted name.
  const text = parts.map((part) => part.replaceAll("?", "\\?")).join("?");
  return (await tx.raw<{ rows: Rows }>(text, values)).rows;
}

/** A handler can also nest through a provider, or inside a transaction without a callback. Each way ends at the client. */
function guardIsolation(tx: Knex.Transaction, lifetime: Lifetime): void {
  intercept(tx.client as object, "transaction", (begin, [work, config, ...rest]) => {
    function guarded(nested: Knex.Transaction): unknown {
      guardIsolation(nested, lifetime);
      return (work as Method)(nested);
    }

    const nest = (): unknown => refuseLateLevel(begin(guarded, config, ...rest) as object, lifetime);
    const level = (config as Knex.TransactionConfig | undefined)?.isolationLevel;
    return level ? checkIsolation({ query }, tx, level, lifetime).then(nest) : nest();
  });
}

/** The nested transaction is already starting when this method is called, so it is too late to check the level. */
function refuseLateLevel(nested: object, lifetime: Lifetime): object {
  intercept(nested, "setIsolationLevel", (proceed, args) => {
    const hint = "pass the option `isolationLevel`";
    lifetime.fail(new PostboxError(`setIsolationLevel has no effect on a nested transaction; hint: ${hint}`));
    return proceed(...args);
  });
  return nested;
}

async function borrow(knex: Knex, loan: Loan): Promise<PgClient> {
  const pool = knex.client as Knex.Client;
  const client = (await pool.acquireConnection()) as PgClient;

  const release = (): unknown => pool.releaseConnection(client);

  loan.adopt(client, (isClosed) => {
    // Knex drops a client only after its event `end`, and could lend it out before that.
    if (isClosed) void client.end().then(() => setImmediate(release), release);
    else release();
  });
  return client;
}
