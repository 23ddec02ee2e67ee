// The public face of a worker: its options and its handlers. `loop.ts` runs it.

import { continueContext } from "../core/context.js";
import { PostboxError } from "../core/errors.js";
import type { EventDefinition } from "../core/event.js";
import { describe } from "../sql/failure.js";
import type { QueuedEvent, Store } from "../sql/store.js";
import { Loop, type Settings } from "./loop.js";

/** The settings of a worker. Retries, backoff and dead events follow `[receive.NAME]` in the relay's configuration. */
export interface WorkerOptions {
  /** How many transactions run at once, each on a connection of the pool. The default is 1. */
  concurrency?: number | undefined;
  /**
   * How many events share a transaction, up to 10,000. The default is 1. A batch is faster, but its slowest event
   * delays the others. If it fails, its events run alone, and none has used an attempt.
   */
  batch?: number | undefined;
  /** The longest time between two looks at an empty queue, at least 10 ms. The default is 500. */
  pollIntervalMs?: number | undefined;
  /** Whether a further connection waits for PostgreSQL's notifications. Set it to false behind a pooler. */
  listen?: boolean | undefined;
  /**
   * Gets each error that the worker survives, with the event if its handler had started. The default writes a line to
   * `console.error`. If this function throws, the worker ends with that error.
   */
  onError?: ((error: unknown, event?: QueuedEvent) => void) | undefined;
}

/**
 * Applies an event in the transaction `tx`, which the worker commits. Returning counts as applied, so await all work.
 * An error rolls back and uses one of the event's attempts, unless it is a `TryLater`.
 */
export type Handler<Tx, Event = QueuedEvent> = (tx: Tx, event: Event) => PromiseLike<unknown>;

/** Applies the events in one consumer's receive queue. Run any number of workers, in any number of processes. */
export class Worker<Tx> {
  readonly #settings: Settings<Tx>;
  readonly #handlers = new Map<string, Handler<Tx>>();
  readonly #eventTypes = new Set<string>();
  #fallback: Handler<Tx> | undefined;

  /** @internal */
  constructor(store: Store<Tx>, consumer: string, options: WorkerOptions) {
    this.#settings = {
      store,
      consumer,
      concurrency: inRange("concurrency", options.concurrency ?? 1, 1, 10_000),
      batch: inRange("batch", options.batch ?? 1, 1, 10_000),
      // Node's timers end at 2^31 - 1.
      pollIntervalMs: inRange("pollIntervalMs", options.pollIntervalMs ?? 500, 10, 2 ** 31 - 1),
      listen: options.listen ?? true,
      handle: (tx, event) => this.handle(tx, event),
      report:
        options.onError ??
        ((error, event) => {
          const subject = event ? `event ${event.eventId} failed` : "the worker keeps trying";
          console.error(`postbox: consumer ${consumer}: ${subject}: ${describe(error)}`);
        }),
    };
  }

  /** Registers the handler of a defined event. `event.data` is validated, and an event that does not fit fails. */
  on<Data>(definition: EventDefinition<never, Data>, handler: Handler<Tx, QueuedEvent & { readonly data: Data }>): this;
  /** Registers the handler of an event type and schema version with any payload. */
  on(eventType: string, schemaVersion: number, handler: Handler<Tx>): this;
  on<Data>(
    ...args:
      [EventDefinition<never, Data>, Handler<Tx, QueuedEvent & { readonly data: Data }>] | [string, number, Handler<Tx>]
  ): this {
    if (args.length === 2) {
      const [definition, handler] = args;
      return this.on(definition.eventType, definition.schemaVersion, async (tx, event) =>
        handler(tx, { ...event, data: await definition.parse(event) }),
      );
    }
    const [eventType, schemaVersion, handler] = args;
    const key = keyOf({ eventType, schemaVersion });
    if (this.#handlers.has(key)) throw new TypeError(`${key} already has a handler`);
    this.#handlers.set(key, handler);
    this.#eventTypes.add(eventType);
    return this;
  }

  /**
   * Registers the handler of all other event types. Without one, they fail and become dead. An unknown version of a type
   * that has a handler always fails.
   */
  fallback(handler: Handler<Tx>): this {
    if (this.#fallback) throw new TypeError("the worker already has a fallback handler");
    this.#fallback = handler;
    return this;
  }

  /**
   * Applies events until `signal` aborts, and then lets the running handlers finish. It waits out a database outage.
   *
   * @throws If the queue, the consumer or a privilege is missing.
   */
  async run(options: { signal?: AbortSignal | undefined } = {}): Promise<void> {
    if (this.#handlers.size === 0 && !this.#fallback) {
      throw new TypeError("the worker has no handler, so every event would become dead; hint: call on() before run()");
    }
    await new Loop(this.#settings).run(options.signal);
  }

  /** @internal */
  handle(tx: Tx, event: QueuedEvent): Promise<void> {
    return continueContext(event, async () => {
      const handler = this.#eventTypes.has(event.eventType) ? this.#handlers.get(keyOf(event)) : this.#fallback;
      if (!handler) throw new PostboxError(`${keyOf(event)} has no handler; hint: add one, and retry the event`);
      await handler(tx, event);
    });
  }
}

function keyOf(event: { eventType: string; schemaVersion: number }): string {
  return `event type ${JSON.stringify(event.eventType)}, version ${event.schemaVersion},`;
}

function inRange(name: string, value: number, min: number, max: number): number {
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw new RangeError(`${name} is ${value}, but must be an integer from ${min} to ${max}`);
}
