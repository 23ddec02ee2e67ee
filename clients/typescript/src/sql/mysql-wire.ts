// How statements and their values travel to MySQL, whatever the options of the application's pool are.

import type { Connection } from "mysql2/promise";
import { sql, type Statement } from "./statement.js";

/** Bits of the status that the server sends with each reply. */
export const IN_TRANSACTION = 1;
export const AUTOCOMMIT = 2;

const READ_OPTIONS = { rowsAsArray: false, nestTables: false, supportBigNumbers: true, bigNumberStrings: true };

export async function execute(connection: Connection, statement: Statement): Promise<unknown> {
  const [result] = await connection.execute({ sql: statement.render(() => "?"), ...READ_OPTIONS }, [
    ...statement.values,
  ]);
  return result;
}

/** Text and bytes travel as base64, because a connection with another character set would corrupt them. */
export function bytes(value: Buffer | undefined): Statement {
  return sql`from_base64(${value?.toString("base64")})`;
}

export function text(value: string | undefined): Statement {
  return sql`CONVERT(${bytes(value === undefined ? undefined : Buffer.from(value))} USING utf8mb4)`;
}

export function integer(value: number | bigint | undefined): Statement {
  return sql`CAST(${value} AS SIGNED)`;
}
