// The public face of a worker: its handlers and its middleware. `dispatcher.ts` runs it.

import type { EventDefinition } from "../core/event.js";
import type { Declaration } from "../queue/declaration.js";
import type { QueuedEvent, Store } from "../sql/store.js";
import { Dispatcher, type Until } from "./dispatcher.js";
import { Handlers, type Registration, type Route } from "./handlers.js";
import type { Middleware } from "./middleware.js";
import { Run } from "./run.js";
import type { Settings } from "./settings.js";

/**
 * Applies an event in the transaction `tx`, which the worker commits. Returning counts as applied, so await all work.
 * An error rolls back and uses one of the event's attempts, unless it is a `TryLater`. Once the handler has ended, `tx`
 * refuses all statements.
 */
export type Handler<Tx, Event = QueuedEvent> = (tx: Tx, event: Event) => PromiseLike<unknown>;

type Typed<Data> = QueuedEvent & { readonly data: Data };
type HandlerWithoutTransaction<Event = QueuedEvent> = (event: Event) => PromiseLike<unknown>;

/**
 * Applies the events in one consumer's receive queue. Run any number of workers, in any number of processes. New code
 * uses the subclass `Consumer`.
 */
export class Worker<Tx> {
  /** @internal */
  readonly store: Store<Tx>;
  /** @internal */
  readonly handlers: Handlers<Tx>;
  /** @internal */
  readonly settings: Settings;
  #activeRuns = 0;

  /** @internal */
  constructor(store: Store<Tx>, settings: Settings) {
    this.store = store;
    this.handlers = new Handlers(store.protocol, settings.consumer, settings.declare);
    this.settings = settings;
  }

  /**
   * Adds middleware around all handlers that have a transaction. The first one added is the outermost.
   *
   * @example
   * consumer.use(async (tx, event, next) => {
   *   await tx.query("SELECT set_config('app.tenant', $1, true)", [event.headers.tenant]);
   *   await next();
   * });
   */
  use(middleware: Middleware<Tx>): this {
    this.handlers.use(middleware);
    return this;
  }

  /** Registers the handler of a defined event. `event.data` is validated, and an event that does not fit fails. */
  on<Data>(definition: EventDefinition<never, Data>, handler: Handler<Tx, Typed<Data>>): this;
  /** Registers the handler of an event type and schema version with any payload. */
  on(eventType: string, schemaVersion: number, handler: Handler<Tx>): this;
  on<Data>(...args: [EventDefinition<never, Data>, Handler<Tx, Typed<Data>>] | [string, number, Handler<Tx>]): this {
    if (args.length === 2) {
      const [definition, handler] = args;
      return this.on(definition.eventType, definition.schemaVersion, async (tx, event) =>
        handler(tx, { ...event, data: await definition.parse(event) }),
      );
    }
    const [eventType, schemaVersion, handler] = args;
    return this.#add({ eventType, schemaVersion }, { hasTransaction: true, handler });
  }

  /**
   * Registers a handler for mail or another external call. It holds no connection, and runs at least once, in order per
   * aggregate. Pass `eventId` as the call's idempotency key. The worker's `batch` must be 1.
   *
   * @example
   * consumer.onWithoutTransaction(OrderPlaced, ({ eventId, data }) => sendMail(data, { idempotencyKey: eventId }));
   */
  onWithoutTransaction<Data>(
    definition: EventDefinition<never, Data>,
    handler: HandlerWithoutTransaction<Typed<Data>>,
  ): this;
  /** Registers such a handler for an event type and schema version with any payload. */
  onWithoutTransaction(eventType: string, schemaVersion: number, handler: HandlerWithoutTransaction): this;
  onWithoutTransaction<Data>(
    ...args:
      | [EventDefinition<never, Data>, HandlerWithoutTransaction<Typed<Data>>]
      | [string, number, HandlerWithoutTransaction]
  ): this {
    if (args.length === 2) {
      const [definition, handler] = args;
      return this.onWithoutTransaction(definition.eventType, definition.schemaVersion, async (event) =>
        handler({ ...event, data: await definition.parse(event) }),
      );
    }

    const [eventType, schemaVersion, handler] = args;
    return this.#add({ eventType, schemaVersion }, { hasTransaction: false, handler: (_, event) => handler(event) });
  }

  /**
   * Registers the handler of all other event types. Without one, a `Consumer` ignores them, and a worker without `declare`
   * fails on them. It never gets an unknown version of a type that has a handler.
   */
  fallback(handler: Handler<Tx>): this {
    return this.#add("fallback", { hasTransaction: true, handler });
  }

  /** Registers a fallback that runs as the handlers of {@link onWithoutTransaction} do. */
  fallbackWithoutTransaction(handler: HandlerWithoutTransaction): this {
    return this.#add("fallback", { hasTransaction: false, handler: (_, event) => handler(event) });
  }

  /**
   * Applies events until `signal` aborts, and then lets the running handlers finish, for at most `shutdownTimeoutMs`.
   * It waits out a database outage.
   *
   * @throws If the queue, the consumer or a privilege is missing, or if the declaration is invalid.
   */
  run(options: { signal?: AbortSignal | undefined } = {}): Promise<void> {
    return this.#run("stopped", options.signal);
  }

  /**
   * Applies events until none is due, for tests and cron jobs. It leaves those that wait for a later retry.
   *
   * @throws As `run` does, and after a database outage of `statementTimeoutMs`.
   */
  runUntilEmpty(options: { signal?: AbortSignal | undefined } = {}): Promise<void> {
    return this.#run("empty", options.signal);
  }

  async #run(until: Until, signal: AbortSignal | undefined): Promise<void> {
    if (this.handlers.eventTypes?.length === 0) {
      throw new TypeError("the worker has no handler, so every event would become dead; hint: call on() before run()");
    }
    if (signal?.aborted) return;

    const { protocol } = this.store;
    const { consumer, listen, ownSession } = this.settings;
    const run = new Run(this.store, this.settings, this.handlers);
    const dispatcher = new Dispatcher(run, until, this.#declaration());
    signal?.addEventListener("abort", run.stop);
    this.#checkPool(run);

    const ended = new AbortController();
    const { wake, setListening } = dispatcher;
    const subscription = listen ? { consumer, ownSession, wake, setListening } : undefined;
    const watching = protocol.watch?.(subscription, ended.signal);
    this.#activeRuns += 1;
    await Promise.race([dispatcher.work(), run.overdue.promise]);
    this.#activeRuns -= 1;

    signal?.removeEventListener("abort", run.stop);
    run.end();
    ended.abort();
    await watching;
    if (run.failure) throw run.failure.error;
  }

  #declaration(): Declaration | undefined {
    if (!this.settings.declare) return undefined;
    return { eventTypes: this.handlers.eventTypes, retry: this.settings.retry };
  }

  #add(route: Route | "fallback", registration: Registration<Tx>): this {
    const { declare, batch } = this.settings;
    if (declare && this.#activeRuns > 0) {
      throw new TypeError("the worker has already declared its event types; hint: add all handlers before run()");
    }
    if (batch > 1 && !registration.hasTransaction) {
      throw new TypeError(`a handler without a transaction cannot run in a batch of ${batch}; hint: remove \`batch\``);
    }

    this.handlers.add(route, registration);
    return this;
  }

  #checkPool(run: Run<Tx>): void {
    const lender = this.store.protocol.lender();

    if (!lender) {
      run.warn(
        "the worker can neither close a connection that hangs nor notice a write beside a transaction; " +
          "hint: pass the option `pool` to createPostbox",
      );
    } else if (lender.size === 1 && !this.settings.fitsPool) {
      run.warn("the pool's size is 1, so heartbeats wait for handlers; hint: allow 2 connections or more");
    }
  }
}
