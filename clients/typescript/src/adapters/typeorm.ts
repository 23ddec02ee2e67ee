// `postbox/typeorm`: transactions of TypeORM on PostgreSQL.

import type { DataSource, EntityManager } from "typeorm";
import { type PostboxOptions, PostgresPostbox } from "../postbox.js";
import { notInTransaction } from "../sql/failure.js";
import type { PgPool } from "../sql/pg-pool.js";
import type { Rows } from "../sql/postgres.js";

/**
 * Creates postbox for a data source of the type `postgres`. A transaction is the argument of
 * `dataSource.transaction(async (manager) => ..)`, or `queryRunner.manager` after `startTransaction()`.
 */
export function createPostbox(dataSource: DataSource, options: PostboxOptions = {}): PostgresPostbox<EntityManager> {
  const { type } = dataSource.options;
  if (type !== "postgres") throw new TypeError(`postbox/typeorm needs PostgreSQL, but the type is ${type}`);
  return new PostgresPostbox<EntityManager>(
    {
      async query(tx, statement) {
        if (!tx.queryRunner?.isTransactionActive) {
          throw notInTransaction("pass the manager of dataSource.transaction(..)");
        }
        return tx.query<Rows>(statement.numbered, [...statement.values]);
      },
      transaction: (work) => dataSource.transaction(work),
      pool: () => (dataSource.driver as { master?: PgPool }).master,
    },
    options,
  );
}
