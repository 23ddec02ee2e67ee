// A handler's `tx` dies with the handler. Work that it has left running must not reach another transaction.

import { NotInTransactionError } from "../core/errors.js";
import { placeInCode } from "../core/place.js";
import { warnOnConsole } from "../core/warnings.js";

export type Method = (...args: unknown[]) => unknown;

export class Lifetime {
  /** Whether the running handler repeats its event for a rebuild. A batch can mix repeats and first deliveries. */
  isRepeat = false;

  #failure: Error | undefined;
  #warn = warnOnConsole;
  #hasWarnedLate = false;
  #isOver = false;
  #isOutside: () => boolean = () => false;

  get isOver(): boolean {
    return this.#isOver;
  }

  /** The first refusal. The transaction must not commit after one, even if the handler has swallowed it. */
  get failure(): Error | undefined {
    return this.#failure;
  }

  /** Sends the warning about a late statement to `warn`, instead of the console. */
  warnWith(warn: (message: string) => void): void {
    this.#warn = warn;
  }

  fail(error: Error): Error {
    this.#failure ??= error;
    return error;
  }

  /** Also refuses statements while the driver knows that no transaction is open, because each would commit. */
  confine(isOutside: () => boolean): void {
    this.#isOutside = isOutside;
  }

  end(): void {
    this.#isOver = true;
  }

  /** Returns the error for a statement that begins now, unless it may run. */
  refusal(): Error | undefined {
    if (this.#isOver) return this.#refuseLate();
    if (!this.#isOutside()) return undefined;

    return this.fail(new NotInTransactionError("the handler has ended its transaction; hint: nest with a savepoint"));
  }

  /** Nobody may be waiting for the statement, and the transaction may have committed, so this also warns. */
  #refuseLate(): Error {
    const place = placeInCode();
    const detail = place ? `, in ${place}` : "";
    const message = `tx was used after its handler had ended${detail}; hint: await all work that uses tx`;
    const refusal = this.fail(new NotInTransactionError(message));

    if (!this.#hasWarnedLate) this.#warn(message);
    this.#hasWarnedLate = true;
    return refusal;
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

    // A wrapper around a replaced member must not land underneath it, where the two would call each other.
    set: (_, name, value) => Reflect.set(Object.hasOwn(members, name) ? members : target, name, value),
    defineProperty: (_, name, descriptor) =>
      Object.hasOwn(members, name) && "value" in descriptor
        ? Reflect.set(members, name, descriptor.value)
        : Reflect.defineProperty(target, name, descriptor),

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

/** Wraps a method of one object, if it has that. A tracer can still patch the object's class later. */
export function intercept(target: object, name: string, around: (proceed: Method, args: unknown[]) => unknown): void {
  const method: unknown = Reflect.get(target, name);
  if (typeof method !== "function") return;

  const source = Object.hasOwn(target, name) ? { [name]: method } : (Object.getPrototypeOf(target) as object);
  const wrapper = new Proxy(method, {
    apply: (_, self, args) => around((...passed) => (Reflect.get(source, name) as Method).apply(self, passed), args),
  });
  Reflect.set(target, name, wrapper);
}
