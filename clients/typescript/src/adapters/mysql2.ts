// `postbox/mysql2`: transactions of mysql2 on MySQL and MariaDB.

import type { Connection, Pool } from "mysql2/promise";
import { PAYLOAD_BYTES_MAX } from "../core/row.js";
import { Postbox, type PostboxOptions } from "../postbox.js";
import { MysqlStore } from "../sql/mysql.js";

export { transaction } from "../session/mysql.js";

/**
 * Creates postbox for a pool of `mysql2/promise`. A transaction is any connection after `beginTransaction()`.
 *
 * @param options.payloadBytesMax The largest payload, to match your broker. The default is 983,616.
 */
export function createPostbox(
  pool: Pool,
  options: PostboxOptions & { payloadBytesMax?: number | undefined } = {},
): Postbox<Connection> {
  if (!("pool" in pool)) throw new TypeError("postbox needs a pool of mysql2/promise; hint: pass pool.promise()");
  const payloadBytesMax = options.payloadBytesMax ?? PAYLOAD_BYTES_MAX;
  return new Postbox(new MysqlStore(pool, options.schema, payloadBytesMax));
}
