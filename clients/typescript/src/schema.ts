// `postbox/schema`: the SQL that installs postbox, for migration tools.

import { SCRIPTS } from "./generated/scripts.js";
import type { SchemaPart } from "./sql/failure.js";

/**
 * Returns the output of `postbox migrate PART --print` for the schema `postbox`. Run a script for PostgreSQL or SQLite
 * inside a transaction. The scripts for MySQL use `DELIMITER`, so they need the `mysql` client.
 *
 * @throws RangeError if the database has no such part.
 */
export function schemaSql(database: "postgres" | "mysql" | "sqlite", part: SchemaPart): string {
  const script = SCRIPTS[`${database}/${part}`];
  if (script === undefined) throw new RangeError(`postbox has no part ${part} for ${database}`);
  return script;
}
