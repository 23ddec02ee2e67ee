// A client of the package `pg`, which is also underneath the ORMs.

import type { EventEmitter } from "node:events";
import { privateMember } from "../core/private-members.js";
import { type Closable, ignore } from "../sql/pg-pool.js";
import type { Statement } from "../sql/statement.js";
import { intercept, type Lifetime, type Method, overlay } from "./lifetime.js";
import type { Result } from "./session.js";

export interface PgClient extends Closable, EventEmitter {
  query: Method;
  release: () => void;
}

type Limit = Pick<Lifetime, "refusal" | "isOver">;

/** The function inside each guarded `query`. */
const unguarded = new WeakMap<Method, Method>();
/** Each client that has ever been guarded in place, with its present guard. */
const guardsInPlace = new WeakMap<PgClient, Limit["refusal"] | undefined>();

/**
 * Returns the client for a handler, who can neither outlive `lifetime` nor give the connection away. A wrapper that is
 * assigned to `query` stays on the pooled client, as it does without postbox, and the guard moves around it.
 */
export function guardClient<Client extends object>(target: Client, lifetime: Limit): Client {
  const client = target as PgClient;
  let guard = guardQuery(client, lifetime);

  return overlay(target, {
    release: ignore,
    end: () => (lifetime.isOver ? Promise.resolve() : client.end()),
    get query(): Method {
      if (unguarded.get(guard.query) !== client.query) guard = guardQuery(client, lifetime);
      return guard.query;
    },
    set query(wrapper: Method) {
      guard.isWrapped = true;
      client.query = unguarded.get(wrapper) ?? wrapper;
      guard = guardQuery(client, lifetime);
    },
  });
}

function guardQuery(client: PgClient, lifetime: Limit): { query: Method; isWrapped: boolean } {
  const query = new Proxy(client.query, {
    apply(method, _this, args: unknown[]): unknown {
      const refusal = guard.isWrapped ? undefined : lifetime.refusal();
      return refusal ? refuse(refusal, args) : method.apply(client, args);
    },
  });
  const guard = { query, isWrapped: false };

  unguarded.set(query, client.query);
  return guard;
}

/** Guards `query` on the client itself, until `liftGuard`. This is for an ORM that tells clients apart by identity. */
export function guardInPlace(client: PgClient, refusal: Limit["refusal"]): void {
  if (!guardsInPlace.has(client)) {
    intercept(client, "query", (query, args) => {
      const error = guardsInPlace.get(client)?.();
      return error ? refuse(error, args) : query(...args);
    });
  }

  guardsInPlace.set(client, refusal);
}

export function liftGuard(client: PgClient): void {
  if (guardsInPlace.has(client)) guardsInPlace.set(client, undefined);
}

/** Delivers the error in the way that the caller expects its result. */
export function refuse(error: Error, args: unknown[]): unknown {
  const config = args[0] as { callback?: unknown };
  const callback = [...args, config.callback].find((argument) => typeof argument === "function");
  // Only cursors and streams have this method.
  const handleError = privateMember("pg", config, "handleError", "ignore") as Method | undefined;

  if (callback) process.nextTick(callback, error);
  else if (handleError) process.nextTick(() => handleError.call(config, error));
  else return Promise.reject(error);

  return handleError ? config : undefined;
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
