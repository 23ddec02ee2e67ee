// ORMs turn a nested transaction into a savepoint. That drops its isolation level, and its rollback undoes the writes
// of any other that runs at the same time. A guarded `tx` notices both.

import { AsyncLocalStorage } from "node:async_hooks";
import { PostboxError } from "../core/errors.js";
import { placeInCode } from "../core/place.js";
import type { Adapter } from "../sql/postgres.js";
import { sql } from "../sql/statement.js";
import { type Lifetime, type Method, overlay } from "./lifetime.js";

interface Nested {
  hasOverlapped: boolean;
}

/** The nested transactions around the running code. */
const enclosing = new AsyncLocalStorage<Nested[]>();
const openIn = new WeakMap<Lifetime, Set<Nested>>();

export function guardNesting<Tx>(adapter: Adapter<Tx>, tx: Tx, lifetime: Lifetime): Tx {
  const members: Record<string, Method> = {};

  for (const name of adapter.nestsWith ?? []) {
    const method = (tx as Record<string, Method | undefined>)[name];
    if (!method) continue;

    members[name] = (...args) => {
      const level = args.map(levelOf).find(Boolean);
      const guarded = args.map((argument) =>
        typeof argument === "function"
          ? (nested: Tx) => (argument as Method)(guardNesting(adapter, nested, lifetime))
          : argument,
      );

      const call = (): unknown => method.apply(tx, guarded);
      const nest = adapter.nestsConcurrently ? () => trackOverlap(lifetime, call) : call;
      return level ? checkIsolation(adapter, tx, level, lifetime).then(nest) : nest();
    };
  }

  return adapter.nestsWith ? overlay(tx as Tx & object, members) : tx;
}

/** Fails the whole transaction if this nested one rolls back after it has overlapped another. */
export async function trackOverlap(lifetime: Lifetime, nest: () => unknown): Promise<unknown> {
  const outer = enclosing.getStore() ?? [];
  const open = openIn.getOrInsert(lifetime, new Set());
  const others = [...open].filter((other) => !outer.includes(other));
  for (const other of others) other.hasOverlapped = true;

  const own = { hasOverlapped: others.length > 0 };
  open.add(own);

  try {
    return await enclosing.run([...outer, own], nest);
  } catch (error) {
    if (own.hasOverlapped) lifetime.fail(overlapped(error));
    throw error;
  } finally {
    open.delete(own);
  }
}

export function overlapped(cause?: unknown): Error {
  return new PostboxError(
    "nested transactions ran concurrently, so the rollback of one can undo the others; hint: run them one at a time",
    { cause },
  );
}

/** TypeORM takes the level itself, and the others take it as an option. */
function levelOf(argument: unknown): string | undefined {
  return typeof argument === "string"
    ? argument
    : (argument as { isolationLevel?: string } | undefined)?.isolationLevel;
}

export async function checkIsolation<Tx>(
  adapter: Pick<Adapter<Tx>, "query">,
  tx: Tx,
  level: string,
  lifetime: Lifetime,
): Promise<void> {
  const place = placeInCode() ?? "a handler";
  const [row] = await adapter.query(tx, sql`SELECT current_setting('transaction_isolation') AS value`);
  const actual = row?.value ?? "";
  if (actual.replace(" ", "") === level.replace(" ", "").toLowerCase()) return;

  const message =
    `a nested transaction in ${place} asks for the isolation level ${level}, but its transaction has ${actual}; ` +
    "hint: set default_transaction_isolation for the pool";
  throw lifetime.fail(new PostboxError(message, { code: "25001" }));
}
