// Inside a transaction, MySQL accepts a new isolation level for the session, but applies it only to later transactions.
// A nested `beginTransaction()` makes a savepoint, so the code that has asked for the level would run without it.

import type { Connection } from "mysql2/promise";
import { PostboxError } from "../core/errors.js";
import { execute } from "../sql/mysql-wire.js";
import { sql } from "../sql/statement.js";
import type { Lifetime } from "./lifetime.js";
import type { Result } from "./session.js";

const SETS_LEVEL =
  /^\s*set\b[^]*?(?:isolation\s+level|_isolation)\W+(serializable|repeatable\W+read|read\W+(?:un)?committed)/i;
/** MariaDB before 11.1 has only the second name, and MySQL 8 only the first. */
const SESSION_LEVEL = sql`
  SHOW SESSION VARIABLES
  WHERE Variable_name IN ('transaction_isolation', 'tx_isolation')`;

/** Returns the isolation level that a statement sets, such as `REPEATABLE-READ`. */
export function levelSetBy(statement: string): string | undefined {
  return SETS_LEVEL.exec(statement)?.[1]?.replace(/\W+/, "-").toUpperCase();
}

/** Fails the transaction unless it has that level. */
export async function checkLevel(connection: Connection, level: string, lifetime: Lifetime): Promise<void> {
  const [row] = (await execute(connection, SESSION_LEVEL)) as Result;
  const actual = String(row?.Value);
  if (actual === level) return;

  const message =
    `a statement asks for the isolation level ${level}, but its transaction has ${actual}; ` +
    "hint: set the level for each new connection of the pool";
  throw lifetime.fail(new PostboxError(message, { code: "25001" }));
}
