// The queue's protocol on MySQL and MariaDB, which have no notifications.

import type { Connection, Pool } from "mysql2/promise";
import { MysqlSession } from "../session/mysql.js";
import { integer, text } from "../sql/mysql-wire.js";
import { sql, type Statement } from "../sql/statement.js";
import type { LeasedRow, Protocol } from "./protocol.js";

export function mysqlProtocol(pool: Pool, schema: Statement): Protocol<Connection> {
  return {
    schema,
    text,
    integer,
    uuid: (value) => sql`${value}`,
    float: (value) => sql`${value}`,

    session: () => new MysqlSession(pool),
    declare: (consumer, options) => sql`CALL ${schema}.declare_consumer(${text(consumer)}, ${text(options)})`,
    begin: (lease) => [sql`CALL ${schema}.begin_lease(${lease})`],
    finish: (lease) => [sql`CALL ${schema}.finish_lease(${lease})`],
    isDrained: (consumer) => sql`CALL ${schema}.is_drained(${text(consumer)})`,
    take: (consumer, batch) => sql`CALL ${schema}.take(${text(consumer)}, ${integer(batch)})`,
    leasedRows: (result) => result as readonly LeasedRow[],
    // The server's default may be to leave a transaction open.
    sendAlone: (session, statement) => session.commit([statement]),
    // 0 means no limit.
    poolSize: () => (pool.pool.config as { connectionLimit?: number }).connectionLimit || undefined,
  };
}
