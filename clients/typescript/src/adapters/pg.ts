// `postbox/pg`: transactions of node-postgres.

import type { ClientBase, Pool, PoolClient } from "pg";
import { PostboxError } from "../core/errors.js";
import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { Lifetime } from "../session/lifetime.js";
import { guardClient } from "../session/pg-client.js";
import { isReusableAfter, notInTransaction } from "../sql/failure.js";
import { checkPool, ignore, isIdle } from "../sql/pg-pool.js";
import type { Rows } from "../sql/postgres.js";

/** Creates postbox for a pool. A transaction is any client after `BEGIN`, such as the one of {@link transaction}. */
export function createPostbox(pool: Pool, options: PostboxOptions = {}): PostgresPostbox<ClientBase> {
  checkPool(pool, "pass new Pool(..)");
  return new PostgresPostbox<ClientBase>(
    {
      async query(tx, statement) {
        if ("totalCount" in tx || isIdle(tx)) throw notInTransaction("pass the client of transaction(pool, ..)");
        return (await tx.query<Rows[number]>(statement.numbered, [...statement.values])).rows;
      },
      connect: (loan) => loan.borrow(pool),
      guard: guardClient,
      pool: () => pool,
    },
    options,
  );
}

/**
 * Runs `work` in a transaction on a client of the pool. It commits if `work` returns, and rolls back if it throws. It
 * also fails if `work` has swallowed the error of a statement, after which PostgreSQL can only roll back. After
 * `work` has ended, `tx` refuses all statements.
 */
export async function transaction<T>(pool: Pool, work: (tx: PoolClient) => Promise<T>): Promise<T> {
  const tx = await pool.connect();
  const lifetime = new Lifetime();
  let isBroken = false;
  tx.on("error", ignore);

  try {
    await tx.query("BEGIN");
    const result = await work(guardClient(tx, lifetime));
    lifetime.end();

    if (isIdle(tx)) throw new PostboxError("the transaction has ended early; hint: do not commit or roll back in it");
    if ((await tx.query("COMMIT")).command === "COMMIT") return result;
    throw new PostboxError("the transaction was rolled back after an error; hint: let its errors propagate", {
      code: "25P02",
    });
  } catch (error) {
    lifetime.end();
    isBroken = !isReusableAfter(error);
    await tx.query("ROLLBACK").catch(() => (isBroken = true));
    throw error;
  } finally {
    tx.release(isBroken);
    tx.off("error", ignore);
  }
}
