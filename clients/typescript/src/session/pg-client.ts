// A client of the package `pg`, which is also underneath the ORMs.

import type { EventEmitter } from "node:events";
import { type Closable, ignore } from "../sql/pg-pool.js";
import type { Statement } from "../sql/statement.js";
import { type Lifetime, overlay } from "./lifetime.js";
import type { Result } from "./session.js";

export interface PgClient extends Closable, EventEmitter {
  query(...args: unknown[]): unknown;
  release: () => void;
}

/** The first argument of `query`. Cursors and streams have `handleError`. */
interface QueryConfig {
  callback?: unknown;
  handleError?(error: Error, connection: unknown): void;
}

/** Returns the client for a handler, who can neither outlive `lifetime` nor give the connection away. */
export function guardClient<Client extends object>(target: Client, lifetime: Pick<Lifetime, "refusal">): Client {
  const client = target as PgClient;
  return overlay(target, {
    release: ignore,
    end: () => (lifetime.refusal() ? Promise.resolve() : client.end()),
    query(...args: unknown[]): unknown {
      const refusal = lifetime.refusal();
      return refusal ? refuse(refusal, args) : client.query(...args);
    },
  });
}

/** Delivers the error in the way that the caller expects its result. */
function refuse(error: Error, args: unknown[]): unknown {
  const config = args[0] as QueryConfig;
  const callback = [...args, config.callback].find((argument) => typeof argument === "function");

  if (callback) process.nextTick(callback, error);
  else if (config.handleError) process.nextTick(() => config.handleError?.(error, undefined));
  else return Promise.reject(error);

  return config.handleError ? config : undefined;
}

/** Runs the statements in one round trip, and returns the rows of each. */
export async function sendAll(client: PgClient, statements: Statement[]): Promise<Result[]> {
  const [first] = statements;
  if (first && statements.length === 1) {
    return [((await client.query(first.numbered, [...first.values])) as { rows: Result }).rows];
  }

  // A query with several statements cannot have parameters.
  const texts = statements.map((statement) => statement.render((index) => literal(statement.values[index] ?? null)));
  const results = (await client.query(texts.join("; "))) as { rows: Result }[];
  return results.map((result) => result.rows);
}

/** This form means the same with every setting of the server. */
function literal(value: string | null): string {
  return value === null ? "NULL" : `E'${value.replaceAll("\\", "\\\\").replaceAll("'", "''")}'`;
}
