// The public face of a consumer: its handlers and its middleware. Each run is a worker, which `dispatcher.ts` drives.

import type { EventDefinition } from "../core/event.js";
import type { QueuedEvent, Store } from "../sql/store.js";
import { Dispatcher, type Until } from "./dispatcher.js";
import { Handlers, type Registration } from "./handlers.js";
import { type BatchEvent, type BatchType, decodeList, type Route, routeOf } from "./list.js";
import type { EventMiddleware, Middleware } from "./middleware.js";
import { Run } from "./run.js";
import { type ConsumerOptions, type Settings, toSettings } from "./settings.js";
import { runUntilSignal } from "./signals.js";

/**
 * Applies an event in the transaction `tx`, which the worker commits. Returning counts as applied, so await all work.
 * An error rolls back and uses one of the event's attempts, unless it is a `TryLater` or a `PauseConsumer`. Once the
 * handler has ended, `tx` refuses all statements.
 */
export type Handler<Tx, Event = QueuedEvent> = (tx: Tx, event: Event) => PromiseLike<unknown>;

type Typed<Data> = QueuedEvent & { readonly data: Data };
type HandlerWithoutTransaction<Event = QueuedEvent> = (event: Event) => PromiseLike<unknown>;

/**
 * Applies each event that it has a handler for once, and ignores the other event types. It refuses a write beside the
 * handler's transaction. Run it in any number of processes.
 *
 * Each run stores the consumer in the database, with the event types that have a handler. A type stays listed until
 * `postbox consumers remove NAME --type TYPE` removes it. While no worker has a handler for a listed type, its events
 * wait, and step aside after five minutes. They return when a worker has a handler.
 *
 * @example
 * const billing = postbox.consumer("billing").on(OrderPlaced, async (tx, { data }) => {
 *   await tx.query("INSERT INTO invoices (order_id) VALUES ($1)", [data.id]);
 * });
 * await billing.run();
 * await pool.end();
 */
export class Consumer<Tx> {
  /** @internal */
  readonly store: Store<Tx>;
  /** @internal */
  readonly handlers: Handlers<Tx>;
  /** @internal */
  readonly settings: Settings;
  #activeRuns = 0;

  /** @internal */
  constructor(store: Store<Tx>, name: string, options: ConsumerOptions) {
    this.store = store;
    this.settings = toSettings(name, options);
    this.handlers = new Handlers(store.protocol, name);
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

  /**
   * Adds middleware around all handlers, with or without a transaction. It shares one order with that of {@link use}.
   *
   * @throws TypeError if the consumer's handler takes a list.
   * @example
   * consumer.around((event, next) => tenants.run(event.headers.tenant, next));
   */
  around(middleware: EventMiddleware): this {
    this.handlers.around(middleware);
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
    return this.#add({ eventType, schemaVersion }, withTransaction(handler));
  }

  /**
   * Registers a handler for mail or another external call. It holds no connection, and runs at least once. Pass
   * `eventId` as the call's idempotency key. The consumer's `batch` must be 1. A rebuild does not call this handler
   * again for an event that the consumer has applied.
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
    return this.#add({ eventType, schemaVersion }, withoutTransaction(handler));
  }

  /**
   * Registers the consumer's only handler, which takes a list of up to `batch` events, or 100 by default. Each
   * aggregate's events are in order. If the handler fails, each event comes again in a list of its own.
   *
   * @param types Defined events, or names of event types. A name stands for schema version 1 with any payload.
   * @throws TypeError if the consumer has another handler or middleware, or if a type is named twice.
   * @example
   * consumer.onBatch([OrderPlaced], async (tx, events) => {
   *   const ids = events.map(({ data }) => data.id);
   *   await tx.query("INSERT INTO invoices (order_id) SELECT unnest($1::bigint[])", [ids]);
   * });
   */
  onBatch<const Types extends readonly BatchType[]>(
    types: Types,
    handler: Handler<Tx, BatchEvent<Types[number]>[]>,
  ): this {
    return this.#addList<Types[number]>(types, true, handler);
  }

  /**
   * Registers a handler like that of {@link onBatch}, which holds no connection. After a failure or a crash, the calls
   * for the whole list are repeated, so use it only for a bulk call that is idempotent.
   *
   * @example
   * consumer.onBatchWithoutTransaction([OrderPlaced], (events) => index.upsert(events.map(({ data }) => data)));
   */
  onBatchWithoutTransaction<const Types extends readonly BatchType[]>(
    types: Types,
    handler: HandlerWithoutTransaction<BatchEvent<Types[number]>[]>,
  ): this {
    return this.#addList<Types[number]>(types, false, (_, events) => handler(events));
  }

  /**
   * Registers the handler of all other event types. Without one, the consumer ignores them. The fallback never gets
   * an unknown version of a type that has a handler.
   */
  fallback(handler: Handler<Tx>): this {
    return this.#add("fallback", withTransaction(handler));
  }

  /** Registers a fallback that runs as the handlers of {@link onWithoutTransaction} do. */
  fallbackWithoutTransaction(handler: HandlerWithoutTransaction): this {
    return this.#add("fallback", withoutTransaction(handler));
  }

  /**
   * Applies events until SIGTERM or SIGINT, and then lets the running handlers finish, for at most `shutdownTimeoutMs`.
   * It waits out a database outage. If the queue is missing or older than the library, it waits for `postbox migrate`.
   *
   * If nothing else listens for that signal and the program still runs five seconds after this call has returned, the
   * signal ends the program, as it would have without the consumer.
   *
   * @param options.signal Stops the consumer in place of the process's signals, which it then leaves alone.
   * @throws If a privilege is missing, or if the name, an event type, the retry policy, the rate or the order is
   * invalid. With Kysely and Prisma 7, also if a handler has a transaction and `createPostbox` got no option `pool`.
   */
  async run(options: { signal?: AbortSignal | undefined } = {}): Promise<void> {
    await this.#run("stopped", options.signal);
  }

  /**
   * Applies events until none is due, for tests and cron jobs. It first waits for the relay to deliver the events that
   * were committed before this call. It leaves those that wait for a later retry, and treats signals as {@link run} does.
   *
   * @returns The reason if a handler has paused the consumer, and otherwise `undefined`.
   * @throws As `run` does, and after a database outage of `statementTimeoutMs`. It throws `NotInstalledError` if the queue
   * is missing or older than the library, and `ObstacleError` if committed events cannot reach the consumer.
   */
  runUntilEmpty(options: { signal?: AbortSignal | undefined } = {}): Promise<string | undefined> {
    return this.#run("empty", options.signal);
  }

  #run(until: Until, signal: AbortSignal | undefined): Promise<string | undefined> {
    return signal ? this.#work(until, signal) : runUntilSignal((own) => this.#work(until, own));
  }

  async #work(until: Until, signal: AbortSignal): Promise<string | undefined> {
    if (this.handlers.eventTypes?.length === 0) {
      throw new TypeError("the consumer has no handler; hint: call on() before run()");
    }
    this.handlers.requirePool();
    if (signal.aborted) return undefined;

    const { protocol } = this.store;
    const { consumer, listen, ownSession, retry, rate, order, timeoutMs } = this.settings;
    const { eventTypes } = this.handlers;
    const run = new Run(this.store, this.settings, this.handlers);
    const dispatcher = new Dispatcher(run, until, { eventTypes, retry, rate, order, timeoutMs });
    signal.addEventListener("abort", run.stop);
    this.#checkPool(run);

    const ended = new AbortController();
    const { notify, setListening } = dispatcher;
    const permit = (): AbortSignal => run.turns.spareConnection;
    const subscription = listen ? { consumer, ownSession, permit, wake: notify, setListening } : undefined;
    const watching = protocol.watch?.(subscription, ended.signal);
    this.#activeRuns += 1;
    await Promise.race([dispatcher.work(), run.overdue.promise]);
    this.#activeRuns -= 1;

    signal.removeEventListener("abort", run.stop);
    run.end();
    ended.abort();
    await watching;

    if (run.failure) throw run.failure.error;
    return run.pauseReason;
  }

  #add(route: Route | "fallback", registration: Registration<Tx>): this {
    const { batch = 1 } = this.settings;
    this.#checkNotRunning();

    if (batch > 1 && !registration.hasTransaction) {
      throw new TypeError(`a handler without a transaction cannot run in a batch of ${batch}; hint: remove \`batch\``);
    }

    this.handlers.add(route, registration);
    return this;
  }

  #addList<Type extends BatchType>(
    types: readonly Type[],
    hasTransaction: boolean,
    handler: Handler<Tx, BatchEvent<Type>[]>,
  ): this {
    this.#checkNotRunning();

    this.handlers.addList(types.map(routeOf), {
      hasTransaction,
      handler: async (tx, events) => handler(tx, await decodeList(types, events)),
    });
    return this;
  }

  #checkNotRunning(): void {
    if (this.#activeRuns === 0) return;
    throw new TypeError("the consumer has already declared its event types; hint: add all handlers before run()");
  }

  #checkPool(run: Run<Tx>): void {
    const { protocol } = this.store;

    if (protocol.missingPoolHint) {
      run.warn(`the worker can neither listen nor close a connection that hangs; hint: ${protocol.missingPoolHint}`);
    } else if (protocol.lender()?.size === 1 && !this.settings.fitsPool) {
      run.warn("the pool's size is 1, so heartbeats wait for handlers; hint: allow 2 connections or more");
    }
  }
}

function withTransaction<Tx>(handler: Handler<Tx>): Registration<Tx> {
  return { hasTransaction: true, handler: (tx, [event]) => handler(tx, event) };
}

function withoutTransaction(handler: HandlerWithoutTransaction): Registration<unknown> {
  return { hasTransaction: false, handler: (_, [event]) => handler(event) };
}
