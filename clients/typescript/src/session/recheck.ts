// An ORM sends a statement several promise steps after it has accepted the statement, so a rollback can get there first.
// This module repeats the check of the transaction when the statement reaches the pg client, which keeps the order.

import { AsyncLocalStorage } from "node:async_hooks";
import type { PgPool } from "../sql/pg-pool.js";
import { intercept } from "./lifetime.js";
import { refuse } from "./pg-client.js";

interface Sending {
  check: (() => Error | undefined) | undefined;
  refusal: Error | undefined;
}

const current = new AsyncLocalStorage<Sending>();
const watched = new WeakSet<object>();

/** Makes each client that the pool lends from now on obey `withRecheck`. Other statements pass unchanged. */
export function enableRecheck(pool: PgPool): void {
  if (watched.has(pool)) return;
  watched.add(pool);
  pool.on("acquire", watchClient);
}

function watchClient(client: object): void {
  if (watched.has(client)) return;
  watched.add(client);

  intercept(client, "query", (query, args) => {
    const sending = current.getStore();
    const refusal = sending?.check?.();
    if (!sending || !refusal) return query(...args);

    sending.refusal = refusal;
    return refuse(refusal, args);
  });
}

/** Runs `send`. If `check` returns an error when a statement of `send` reaches a client, throws that error instead. */
export async function withRecheck<T>(check: () => Error | undefined, send: () => Promise<T>): Promise<T> {
  const sending: Sending = { check, refusal: undefined };

  try {
    return await current.run(sending, send);
  } catch (error) {
    // The ORM may have wrapped the refusal in an error of its own.
    throw sending.refusal ?? error;
  } finally {
    // A timer or a socket that the ORM's middleware has created meanwhile keeps this context.
    sending.check = undefined;
  }
}
