// A handler's connection on MySQL, where the database cannot refuse a commit and a deadlock ends the transaction.

import type { Connection } from "mysql2/promise";
import { PostboxError } from "../core/errors.js";
import { rollsBack } from "../sql/failure.js";
import { textOf } from "../sql/statement.js";
import { guardCalls, type Lifetime, type Method, overlay } from "./lifetime.js";
import { checkLevel, levelSetBy } from "./mysql-isolation.js";
import { overlapped } from "./nesting.js";

/** The key is a handle's member `connection`, which an application's or a tracer's wrapper of the handle also has. */
const lifetimes = new WeakMap<object, Lifetime>();

/** Whether `tx` is the transaction of a running handler that repeats its event. */
export function isInRepeat(tx: Connection): boolean {
  const lifetime = lifetimes.get(coreOf(tx));
  return lifetime !== undefined && lifetime.isRepeat && !lifetime.isOver;
}

/** A connection of mysql2/promise wraps one that takes callbacks. */
function coreOf(connection: Connection): object {
  return (connection as unknown as { connection: object }).connection;
}

export class MysqlHandle<Tx extends Connection> {
  readonly tx: Tx;
  /** The error with which the server has rolled the transaction back. All later statements fail with it. */
  rolledBackBy: Error | undefined;
  /** Resolves when the statements so far have ended. */
  idle: Promise<unknown> = Promise.resolve();

  readonly #connection: Tx;
  readonly #lifetime: Lifetime;
  /** The number of open nested transactions. */
  #depth = 0;
  /** Whether the open nested transactions belong to concurrent tasks. */
  #hasOverlapped = false;
  /** The number of statements that wait or run. */
  #pending = 0;
  #rejectRunning: ((error: Error) => void) | undefined;

  constructor(connection: Tx, lifetime: Lifetime) {
    this.#connection = connection;
    this.#lifetime = lifetime;

    const prepare = this.#queued(connection, "prepare");
    const members = {
      query: this.#queued(connection, "query"),
      execute: this.#queued(connection, "execute"),
      prepare: async (...args: unknown[]) => {
        const statement = (await prepare(...args)) as object;
        return overlay(statement, { execute: this.#queued(statement, "execute") });
      },
      beginTransaction: () => {
        const isConcurrent = this.#pending > 0;
        return this.#enqueue(() => this.#nest(isConcurrent));
      },
      commit: () => this.#enqueue(() => this.#commit()),
      rollback: () => this.#enqueue(() => this.#rollBack()),
      // The pool must not lend the connection out before its transaction has ended.
      release: () => undefined,
      end: () => Promise.resolve(),
      connection: guardCalls(coreOf(connection), lifetime),
    };

    lifetimes.set(members.connection, lifetime);
    this.tx = overlay(connection, members, () => {
      lifetime.check();
    });
  }

  /** mysql2 never settles the statement of a destroyed connection, so the handler's `finally` would not run. */
  failRunningStatement(): void {
    this.#rejectRunning?.(new PostboxError("the connection is closed"));
  }

  #queued(target: object, name: string): Method {
    return (...args) => {
      const send = (): unknown => (Reflect.get(target, name) as Method).apply(target, args);
      const level = levelSetBy(textOf(args[0]));

      return this.#enqueue(level ? () => checkLevel(this.#connection, level, this.#lifetime).then(send) : send);
    };
  }

  /** Statements go one by one, because the driver's own queue would send the next one after a deadlock. */
  async #enqueue(send: () => unknown): Promise<unknown> {
    this.#lifetime.check();

    const result = this.idle.then(() => {
      if (this.rolledBackBy) throw this.rolledBackBy;

      return new Promise((resolve, reject) => {
        this.#rejectRunning = reject;
        Promise.resolve(send()).then(resolve, reject);
      });
    });
    this.idle = result.catch((error: unknown) => {
      if (rollsBack(error)) this.rolledBackBy = error as Error;
    });

    this.#pending += 1;
    try {
      return await result;
    } finally {
      this.#pending -= 1;
    }
  }

  /** A second BEGIN would commit the transaction. */
  async #nest(isConcurrent: boolean): Promise<void> {
    this.#hasOverlapped = this.#depth > 0 && (this.#hasOverlapped || isConcurrent);
    await this.#connection.query(`SAVEPOINT postbox_nested_${this.#depth + 1}`);
    this.#depth += 1;
  }

  async #commit(): Promise<void> {
    if (this.#depth > 0) return this.#unnest("RELEASE");

    throw new PostboxError("a handler must not commit its transaction; hint: return, and postbox commits", {
      code: "PB013",
    });
  }

  #rollBack(): Promise<void> {
    if (this.#depth === 0) return this.#connection.rollback();

    if (this.#hasOverlapped) this.#lifetime.fail(overlapped());
    return this.#unnest("ROLLBACK TO");
  }

  async #unnest(verb: string): Promise<void> {
    this.#depth -= 1;
    await this.#connection.query(`${verb} SAVEPOINT postbox_nested_${this.#depth + 1}`);
  }
}
