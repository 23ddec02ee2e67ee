// A validator may be synchronous or not, and better-sqlite3 cannot wait. These helpers make a promise only if needed.

export type MaybePromise<T> = T | Promise<T>;

export function andThen<T, U>(value: MaybePromise<T>, next: (value: T) => MaybePromise<U>): MaybePromise<U> {
  return value instanceof Promise ? value.then(next) : next(value);
}
