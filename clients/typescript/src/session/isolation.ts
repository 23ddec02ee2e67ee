// ORMs turn a nested transaction into a savepoint, and silently drop its isolation level. A guarded `tx` refuses that.

import { PostboxError } from "../core/errors.js";
import type { Adapter } from "../sql/postgres.js";
import { sql } from "../sql/statement.js";
import { type Method, overlay } from "./lifetime.js";

export function guardIsolation<Tx>(adapter: Adapter<Tx>, tx: Tx): Tx {
  const members: Record<string, Method> = {};

  for (const name of adapter.nestsWith ?? []) {
    const nest = (tx as Record<string, Method | undefined>)[name];
    if (!nest) continue;

    members[name] = (...args) => {
      const level = args.map(levelOf).find(Boolean);
      const guarded = args.map((argument) =>
        typeof argument === "function"
          ? (nested: Tx) => (argument as Method)(guardIsolation(adapter, nested))
          : argument,
      );
      return level ? checkIsolation(adapter, tx, level).then(() => nest.apply(tx, guarded)) : nest.apply(tx, guarded);
    };
  }

  return adapter.nestsWith ? overlay(tx as Tx & object, members) : tx;
}

/** TypeORM takes the level itself, and the others take it as an option. */
function levelOf(argument: unknown): string | undefined {
  return typeof argument === "string"
    ? argument
    : (argument as { isolationLevel?: string } | undefined)?.isolationLevel;
}

export async function checkIsolation<Tx>(adapter: Pick<Adapter<Tx>, "query">, tx: Tx, level: string): Promise<void> {
  const [row] = await adapter.query(tx, sql`SELECT current_setting('transaction_isolation') AS value`);
  const actual = row?.value ?? "";
  if (actual.replace(" ", "") === level.replace(" ", "").toLowerCase()) return;

  throw new PostboxError(
    `a nested transaction asks for the isolation level ${level}, but its transaction has ${actual}; ` +
      "hint: set default_transaction_isolation for the pool",
    { code: "25001" },
  );
}
