// The leases that a worker holds, and how many more it wants. This module has no clock and no I/O.

import type { Lease, Report } from "../queue/protocol.js";

/** A worker takes as many leases ahead as it has finished in this time, so slow handlers get none. */
const AHEAD_WINDOW_MS = 100;
const AHEAD_MAX = 64;
/** A lease that has waited this long for a slot goes back to the queue, where other workers can take it. */
const WAIT_MS_MAX = 500;

/**
 * The outcome is stored; the success awaits the next dispatch; storing the failure did not succeed; or a pause came
 * before the lease's handler, so the lease goes back to the queue.
 */
export type Settled = "recorded" | "done" | "unrecorded" | "withdrawn";

export class Held {
  /** The leases that have succeeded without a transaction, until a call has reported them. */
  readonly done: Map<string, Lease> = new Map();

  readonly #concurrency: () => number;
  readonly #unrecorded: string[] = [];
  readonly #running = new Map<string, number>();
  readonly #finishedAt: number[] = [];
  /** The leases whose handlers have asked for a pause that the database has not stored yet. */
  readonly #pausing = new Set<string>();
  #waiting: { lease: Lease; since: number }[] = [];
  #generation = 0;
  /** Whether a pause has dropped leases since the last call of `dropWaiting`. */
  #hasWithdrawn = false;

  constructor(concurrency: () => number) {
    this.#concurrency = concurrency;
  }

  get size(): number {
    return this.#waiting.length + this.#running.size;
  }

  /** While leases wait, the next call is near, and further completions can share it. */
  get mustReport(): boolean {
    return this.done.size > 0 && this.#waiting.length === 0;
  }

  /** Grows with each sign of a pause. A lease that was requested in an earlier generation must not begin. */
  get generation(): number {
    return this.#generation;
  }

  /** When the next lease must go back to the queue. */
  get dropAt(): number {
    if (this.#hasWithdrawn) return 0;
    return (this.#waiting[0]?.since ?? Infinity) + WAIT_MS_MAX;
  }

  /** Takes the leases of a call that began in `generation`. */
  add(leases: Lease[], generation: number, now: number): void {
    if (generation !== this.#generation) {
      this.#hasWithdrawn ||= leases.length > 0;
      return;
    }

    for (const lease of leases) this.#waiting.push({ lease, since: now });
  }

  /** States that the lease's handler has asked for a pause. The worker wants no lease until that lease has finished. */
  pauseFor(lease: Lease): void {
    this.#pausing.add(lease.id);
    this.withdraw();
  }

  /** Gives up every lease whose handler has not begun, including those of a call that is in flight. */
  withdraw(): void {
    this.#generation += 1;
    this.#hasWithdrawn ||= this.#waiting.length > 0;
    this.#waiting = [];
  }

  /** Returns the next lease if a slot is free. A stopping worker starts none. */
  start(isStopping: boolean, now: number): Lease | undefined {
    const lease = this.#waiting[0]?.lease;
    if (!lease || isStopping || this.#running.size >= this.#concurrency()) return undefined;

    this.#waiting.shift();
    this.#running.set(lease.id, now);
    return lease;
  }

  finish(lease: Lease, settled: Settled, now: number): void {
    if (settled === "done") this.done.set(lease.id, lease);
    if (settled === "unrecorded") this.#unrecorded.push(lease.id);
    if (settled === "withdrawn") this.#hasWithdrawn = true;

    this.#pausing.delete(lease.id);
    this.#running.delete(lease.id);
    if (this.#finishedAt.push(now) > AHEAD_MAX) this.#finishedAt.shift();
  }

  /** Drops the leases that must not wait any longer, and returns whether any lease must go back to the queue. */
  dropWaiting(isStopping: boolean, now: number): boolean {
    const before = this.#waiting.length;
    this.#waiting = this.#waiting.filter(({ since }) => !isStopping && now - since < WAIT_MS_MAX);

    const hasDropped = this.#hasWithdrawn || this.#waiting.length < before;
    this.#hasWithdrawn = false;
    return hasDropped;
  }

  wanted(now: number): number {
    const allowance = this.#finishedAt.filter((at) => now - at < AHEAD_WINDOW_MS).length;
    if (this.#pausing.size > 0 || this.#waiting.length > allowance / 2) return 0;

    // More leases than the concurrency can be running, after a consumer's share of its pool has shrunk.
    return Math.max(this.#concurrency() + allowance - this.size, 0);
  }

  /** The argument `held` of `dispatch_leases`. */
  ages(now: number): Report["held"] {
    // V8 would make a new hidden class for each id that is added to an object literal.
    const held = Object.create(null) as Report["held"];
    for (const id of this.#unrecorded) held[id] = 0;
    for (const { lease } of this.#waiting) held[lease.id] = null;
    for (const [id, since] of this.#running) held[id] = Math.round(now - since);
    return held;
  }
}
