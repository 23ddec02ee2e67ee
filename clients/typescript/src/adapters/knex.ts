// `postbox/knex`: transactions of Knex on PostgreSQL.

import type { Knex } from "knex";
import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { notInTransaction } from "../sql/failure.js";
import type { Rows } from "../sql/postgres.js";

/** Creates postbox for a Knex instance with the client `pg`. A transaction comes from `knex.transaction(..)`. */
export function createPostbox(knex: Knex, options: PostboxOptions = {}): PostgresPostbox<Knex.Transaction> {
  const { dialect } = knex.client as Knex.Client;
  if (dialect !== "postgresql") throw new TypeError(`postbox/knex needs PostgreSQL, but the dialect is ${dialect}`);
  return new PostgresPostbox<Knex.Transaction>(
    {
      async query(tx, { parts, values }) {
        if (!tx.isTransaction || tx.isCompleted()) throw notInTransaction("pass the trx of knex.transaction(..)");
        // Knex takes every question mark for a placeholder, even in the schema's quoted name.
        const text = parts.map((part) => part.replaceAll("?", "\\?")).join("?");
        return (await tx.raw<{ rows: Rows }>(text, values)).rows;
      },
      // By default, Knex reports success if the callback rolls back or throws `undefined`.
      transaction: (work) => knex.transaction(work, { doNotRejectOnRollback: false }),
    },
    options,
  );
}
