// What a worker does directly on a pool of the package `pg`, which is also underneath most ORMs.

import type { EventEmitter } from "node:events";
import { setTimeout } from "node:timers/promises";
import { STATEMENT_TIMEOUT_MS, within } from "../core/deadline.js";

const RECONNECT_DELAY_MS = 1_000;

/** A `Pool` of the package `pg`. This type spares users of ORMs the package `@types/pg`. */
export interface PgPool extends Pick<EventEmitter, "on" | "off"> {
  readonly totalCount: number;
  query(text: string): Promise<unknown>;
}

interface Listener extends Closable, EventEmitter {
  connect(): Promise<unknown>;
  query(text: string): Promise<unknown>;
}

export interface Closable {
  readonly connection?: { stream?: { destroy(): void } };
  end(): Promise<void>;
}

/** Closes the connection without waiting for the server. A pool of pg drops such a client when it is released. */
export function destroy(client: Closable): void {
  client.end().catch(ignore);
  client.connection?.stream?.destroy();
}

export function ignore(): void {
  // The statement that was running fails too, and its caller handles that.
}

/** On a single client, concurrent transactions would mix their statements. */
export function checkPool(pool: unknown, hint: string): void {
  if (typeof (pool as Partial<PgPool> | undefined)?.totalCount === "number") return;
  throw new TypeError(`postbox needs a Pool of the package pg; hint: ${hint}`);
}

/** Whether pg knows that the client is outside a transaction. Older releases of pg do not keep the state. */
export function isIdle(client: unknown): boolean {
  const status = (client as { getTransactionStatus?(): string | null } | undefined)?.getTransactionStatus?.();
  return status === "I" || status === null;
}

/** Keeps a lost connection from ending the process, as pg's unhandled `error` event would, and listens for events. */
export async function watchPool(
  pool: PgPool,
  consumer: string,
  wake: (() => void) | undefined,
  stop: AbortSignal,
): Promise<void> {
  // The pool watches only idle clients, and some ORMs do not watch the ones that they borrow.
  const guard = (client: EventEmitter): void => void client.off("error", ignore).on("error", ignore);
  pool.on("error", ignore);
  pool.on("acquire", guard);
  const stopped = new Promise((resolve) => {
    stop.addEventListener("abort", resolve, { once: true });
  });
  while (wake && !stop.aborted) {
    // The worker polls meanwhile, and reports a database that is unavailable.
    await listen(pool, consumer, wake, stop).catch(ignore);
    await setTimeout(RECONNECT_DELAY_MS, undefined, { signal: stop }).catch(ignore);
  }
  await stopped;
  pool.off("acquire", guard);
  pool.off("error", ignore);
}

/** Uses a connection outside the pool, so that the handlers can have all of the pool's. */
async function listen(pool: PgPool, consumer: string, wake: () => void, stop: AbortSignal): Promise<void> {
  const { Client, options } = pool as unknown as { Client: new (options: unknown) => Listener; options: unknown };
  const client = new Client(options);
  let end = ignore;
  try {
    await new Promise<void>((resolve, reject) => {
      end = resolve;
      stop.addEventListener("abort", end);
      client.on("error", reject).on("end", resolve);
      client.on("notification", ({ payload }: { payload?: string }) => {
        if (payload === consumer) wake();
      });

      const listening = client.connect().then(() => client.query("LISTEN postbox_queue"));
      within(STATEMENT_TIMEOUT_MS, listening).catch(reject);
    });
  } finally {
    stop.removeEventListener("abort", end);
    destroy(client);
  }
}
