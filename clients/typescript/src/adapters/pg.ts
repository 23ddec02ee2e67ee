// `postbox/pg`: transactions of node-postgres.

import { EventEmitter } from "node:events";
import type { ClientBase, Pool, PoolClient } from "pg";
import { PostboxError } from "../core/errors.js";
import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { Lifetime } from "../session/lifetime.js";
import { guardClient } from "../session/pg-client.js";
import { isReusableAfter, notInTransaction } from "../sql/failure.js";
import { checkPool, ignore, isIdle, trackStatus } from "../sql/pg-pool.js";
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
      isTransaction: (tx) => tx instanceof EventEmitter && !("totalCount" in tx) && !isIdle(tx),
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
  const untrack = trackStatus(tx);
  let isBroken = false;
  tx.on("error", ignore);

  try {
    await tx.query("BEGIN");
    const result = await work(guardClient(tx, lifetime));
    lifetime.end();

    await commit(tx);
    return result;
  } catch (error) {
    lifetime.end();
    isBroken = !isReusableAfter(error);
    await tx.query("ROLLBACK").catch(() => (isBroken = true));
    throw error;
  } finally {
    untrack();
    tx.release(isBroken);
    tx.off("error", ignore);
  }
}

/** COMMIT succeeds even if nothing is committed. The server then warns with 25P01, or answers with ROLLBACK. */
async function commit(tx: PoolClient): Promise<void> {
  const wasIdle = isIdle(tx);
  const notices: unknown[] = [];
  const note = ({ code, sqlState }: { code?: unknown; sqlState?: unknown }): number => notices.push(code ?? sqlState);

  tx.on("notice", note);
  const { command } = await tx.query("COMMIT").finally(() => tx.off("notice", note));

  if (wasIdle || notices.includes("25P01")) {
    throw new PostboxError("the transaction has ended early; hint: do not commit or roll back in it");
  }
  if (command !== "COMMIT") {
    throw new PostboxError("the transaction was rolled back after an error; hint: let its errors propagate", {
      code: "25P02",
    });
  }
}
