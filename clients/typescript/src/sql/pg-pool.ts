// What a worker does directly on a pool of the package `pg`, which is also underneath most ORMs.

import type { EventEmitter } from "node:events";
import type { Socket } from "node:net";
import { setTimeout } from "node:timers/promises";
import { STATEMENT_TIMEOUT_MS, within } from "../core/deadline.js";
import { privateMember } from "../core/private-members.js";

const RECONNECT_DELAY_MS = 1_000;

/** The connections of `trackStatus` that are outside a transaction. */
const idleConnections = new WeakSet<object>();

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
  end(): Promise<void>;
}

/** Closes the connection without waiting for the server. A pool of pg drops such a client when it is released. */
export function destroy(client: Closable): void {
  client.end().catch(ignore);
  if (!isNative(client)) (privateMember("pg", client, "connection.stream", "warn") as Socket | undefined)?.destroy();
}

function isNative(client: unknown): boolean {
  return privateMember("pg", client, "native", "ignore") !== undefined;
}

export function ignore(): void {
  // The statement that was running fails too, and its caller handles that.
}

/** On a single client, concurrent transactions would mix their statements. */
export function checkPool(pool: unknown, hint: string): void {
  if (typeof (pool as Partial<PgPool> | undefined)?.totalCount === "number") return;
  throw new TypeError(`postbox needs a Pool of the package pg; hint: ${hint}`);
}

/** Whether the server's last reply says that the client is outside a transaction. */
export function isIdle(client: unknown): boolean {
  const status = (client as { getTransactionStatus?(): string | null } | undefined)?.getTransactionStatus?.();
  if (status === undefined) return idleConnections.has(privateMember("pg", client, "connection", "ignore") as object);

  // pg has no status before it connects, and pg-native has none while a statement runs.
  return status === "I" || (status === null && !isNative(client));
}

/** Keeps the server's status for `isIdle`, which pg up to 8.20 drops. Returns the function that ends this. */
export function trackStatus(client: object): () => void {
  if ("getTransactionStatus" in client || isNative(client)) return ignore;

  const connection = privateMember("pg", client, "connection", "warn") as EventEmitter | undefined;
  if (!connection) return ignore;

  const track = ({ status }: { status: string }): void => {
    if (status === "I") idleConnections.add(connection);
    else idleConnections.delete(connection);
  };
  connection.prependListener("readyForQuery", track);

  return () => {
    connection.off("readyForQuery", track);
    idleConnections.delete(connection);
  };
}

export function optionsOf(pool: PgPool): { max?: number } | undefined {
  return (pool as { options?: { max?: number } }).options;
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
  const Client = privateMember("pg", pool, "Client", "warn") as (new (options: unknown) => Listener) | undefined;
  if (!Client) return;

  const client = new Client(optionsOf(pool));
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
