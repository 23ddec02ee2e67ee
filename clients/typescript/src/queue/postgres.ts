// The queue's protocol on PostgreSQL.

import { PostgresSession } from "../session/postgres.js";
import { SAVEPOINT } from "../session/session.js";
import { optionsOf, watchPool } from "../sql/pg-pool.js";
import type { Adapter } from "../sql/postgres.js";
import { sql, type Statement, valueOf } from "../sql/statement.js";
import type { LeasedRow, Protocol } from "./protocol.js";

/** As hexadecimal text in a dispatch's reply, a larger payload costs more than a further statement does. */
const INLINE_BYTES_MAX = 4_096;

const READ_COMMITTED = sql`SET TRANSACTION ISOLATION LEVEL READ COMMITTED`;
/** A handler may have changed to a role that cannot finish the lease, and that must not stay on the connection. */
const RESTORE_ROLE = sql`
  SELECT set_config('role', current_setting('postbox.role'), false)
  WHERE current_setting('postbox.role', true) NOT IN ('', current_setting('role'))`;

export function postgresProtocol<Tx>(adapter: Adapter<Tx>, schema: Statement): Protocol<Tx, PostgresSession<Tx>> {
  return {
    schema,
    text: (value) => sql`${value}::text`,
    integer: (value) => sql`${value}::integer`,
    float: (value) => sql`${value}::float8`,

    session: () => new PostgresSession(adapter),
    // Prisma cannot read the type `void`.
    declare: (consumer, options) => sql`SELECT ${schema}.join_queue(${consumer}::text, ${options}::text) IS NULL`,
    migrationHint: "run `postbox migrate`",
    begin: (lease) => [sql`SELECT ${schema}.begin_lease(${lease})`, SAVEPOINT],
    finish: (lease) => [RESTORE_ROLE, sql`SELECT ${schema}.finish_lease(${lease}) AS is_intact`],
    inlineBytesMax: INLINE_BYTES_MAX,

    async leasedRows([reply], session, consumer) {
      const rows = JSON.parse(String(reply?.events)) as LeasedRow[];
      const large = rows.filter((row) => row.payload_key !== undefined);
      if (large.length === 0) return rows;

      // pg decodes every column as UTF-8, even in binary mode, so bytes must travel as text.
      const keys = JSON.stringify(large.map((row) => row.payload_key));
      const read = sql`
        SELECT encode(payload, 'base64') AS value
        FROM ${schema}.read_payloads(${consumer}::text, ${keys}::text)`;
      const payloads = await session.send([read]);

      for (const [index, row] of large.entries()) row.payload = Buffer.from(valueOf(payloads[index]), "base64");
      return rows;
    },

    async sendAlone(session, statement) {
      if (session.sendsTogether) return session.send([READ_COMMITTED, statement]);

      await session.begin([READ_COMMITTED]);
      return session.commit([statement]);
    },

    missingPoolHint: adapter.missingPoolHint,
    lender() {
      const pool = adapter.pool?.();
      if (!pool) return adapter.lender?.();

      return { pool, size: optionsOf(pool)?.max, lendsWith: "connect", runsWith: ["query"] };
    },

    async watch(subscription, stop) {
      const pool = adapter.pool?.();
      if (pool) await watchPool(pool, subscription, stop);
    },
  };
}
