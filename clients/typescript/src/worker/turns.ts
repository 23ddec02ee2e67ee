// All workers of one pool together leave a connection free, for heartbeats and for the reads of handlers.

import { Deferred } from "../core/deferred.js";
import type { Lender } from "../session/beside.js";

const turnsOfPools = new WeakMap<object, Turns>();

export function turnsOf(lender: Lender | undefined): Turns {
  if (!lender?.size) return new Turns(Infinity);

  const pool = lender.core ?? lender.pool;
  const turns = turnsOfPools.get(pool) ?? new Turns(Math.max(lender.size - 1, 1));
  turnsOfPools.set(pool, turns);
  return turns;
}

export class Turns {
  #free: number;
  /** Each waiting slot with its worker, in the order of arrival. */
  readonly #waiting = new Map<Deferred<boolean>, object>();

  constructor(count: number) {
    this.#free = count;
  }

  tryTake(): boolean {
    if (this.#free === 0) return false;

    this.#free -= 1;
    return true;
  }

  /** Resolves to false if the worker withdraws first. */
  wait(worker: object): Promise<boolean> {
    const turn = new Deferred<boolean>();
    this.#waiting.set(turn, worker);
    return turn.promise;
  }

  giveBack(): void {
    const [next] = this.#waiting.keys();
    if (next) this.#answer(next, true);
    else this.#free += 1;
  }

  withdraw(worker: object): void {
    for (const [turn, owner] of this.#waiting) {
      if (owner === worker) this.#answer(turn, false);
    }
  }

  #answer(turn: Deferred<boolean>, isGranted: boolean): void {
    this.#waiting.delete(turn);
    turn.resolve(isGranted);
  }
}
