// A handler's `tx` dies with the handler. Work that it has left running must not reach another transaction.

import { NotInTransactionError } from "../core/errors.js";

export type Method = (...args: unknown[]) => unknown;

export class Lifetime {
  #isOver = false;
  #isOutside: () => boolean = () => false;

  /** Also refuses statements while the driver knows that no transaction is open, because each would commit. */
  confine(isOutside: () => boolean): void {
    this.#isOutside = isOutside;
  }

  end(): void {
    this.#isOver = true;
  }

  /** Returns the error for a statement that begins now, unless it may run. */
  refusal(): Error | undefined {
    if (this.#isOver) {
      return new NotInTransactionError("tx was used after its handler had ended; hint: await all work that uses tx");
    }
    if (this.#isOutside()) {
      return new NotInTransactionError("the handler has ended its transaction; hint: nest with a savepoint");
    }
    return undefined;
  }

  check(): void {
    const refusal = this.refusal();
    if (refusal) throw refusal;
  }
}

/** Returns a view of `target` with some members replaced. Other methods run on `target`, for its private fields. */
export function overlay<T extends object>(target: T, members: object, beforeCall?: () => void): T {
  return new Proxy(target, {
    get(_, name): unknown {
      if (Object.hasOwn(members, name)) return Reflect.get(members, name);

      const value: unknown = Reflect.get(target, name);
      if (typeof value !== "function" || name === "constructor") return value;

      // `bind` would lose the function's own properties, as in Kysely's `fn.count`.
      return new Proxy(value, {
        apply(method, _this, args): unknown {
          beforeCall?.();
          return Reflect.apply(method, target, args);
        },
      });
    },

    // Knex's transaction is a function.
    apply(_, self, args): unknown {
      beforeCall?.();
      return Reflect.apply(target as Method, self, args);
    },
  });
}

/** Makes every method throw after the lifetime. This is for objects whose connection cannot be wrapped. */
export function guardCalls<T extends object>(target: T, lifetime: Lifetime): T {
  return overlay(target, {}, () => {
    lifetime.check();
  });
}
