// The public face of a worker: its handlers and its middleware. `dispatcher.ts` runs it.

import { continueContext } from "../core/context.js";
import type { EventDefinition } from "../core/event.js";
import type { Declaration } from "../queue/declaration.js";
import { rehearse } from "../session/rehearsal.js";
import type { QueuedEvent, Store } from "../sql/store.js";
import { Dispatcher, type Until } from "./dispatcher.js";
import { type Middleware, runChain } from "./middleware.js";
import { UnhandledError } from "./outcome.js";
import { Run } from "./run.js";
import { type Settings, toSettings, type WorkerOptions } from "./settings.js";
import { telemetry } from "./telemetry.js";

const UNHANDLED_HINT =
  "add one, or ignore other types with the worker's option `declare: true`, and retry the event if it is dead";

/**
 * Applies an event in the transaction `tx`, which the worker commits. Returning counts as applied, so await all work.
 * An error rolls back and uses one of the event's attempts, unless it is a `TryLater`. Once the handler has ended, `tx`
 * refuses all statements.
 */
export type Handler<Tx, Event = QueuedEvent> = (tx: Tx, event: Event) => PromiseLike<unknown>;

/** Applies the events in one consumer's receive queue. Run any number of workers, in any number of processes. */
export class Worker<Tx> {
  readonly #store: Store<Tx>;
  readonly #settings: Settings;
  readonly #middleware: Middleware<Tx>[] = [];
  readonly #handlers = new Map<string, Handler<Tx>>();
  readonly #eventTypes = new Set<string>();
  #fallback: Handler<Tx> | undefined;
  #activeRuns = 0;

  /** @internal */
  constructor(store: Store<Tx>, consumer: string, options: WorkerOptions) {
    this.#store = store;
    this.#settings = toSettings(consumer, options);

    const builtIn = telemetry(consumer);
    if (builtIn) this.use(builtIn);
  }

  /**
   * Adds middleware around all handlers. The first one added is the outermost.
   *
   * @example
   * worker.use(async (tx, event, next) => {
   *   await tx.query("SELECT set_config('app.tenant', $1, true)", [event.headers.tenant]);
   *   await next();
   * });
   */
  use(middleware: Middleware<Tx>): this {
    this.#middleware.push(middleware);
    return this;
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
    this.#checkUndeclared();
    this.#handlers.set(key, handler);
    this.#eventTypes.add(eventType);
    return this;
  }

  /**
   * Registers the handler of all other event types. Without one, they fail and become dead, unless the worker has the
   * option `declare`. It never gets an unknown version of a type that has a handler.
   */
  fallback(handler: Handler<Tx>): this {
    if (this.#fallback) throw new TypeError("the worker already has a fallback handler");
    this.#checkUndeclared();
    this.#fallback = handler;
    return this;
  }

  /**
   * Applies events until `signal` aborts, and then gives the running handlers `shutdownTimeoutMs` to finish. It waits
   * out a database outage.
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

  /** @internal */
  rehearse(tx: Tx, event: QueuedEvent): Promise<void> {
    return rehearse(this.#store.rehearsal(tx), (handle) => this.#handle(handle, event, new AbortController()));
  }

  async #run(until: Until, signal: AbortSignal | undefined): Promise<void> {
    if (this.#handlers.size === 0 && !this.#fallback) {
      throw new TypeError("the worker has no handler, so every event would become dead; hint: call on() before run()");
    }
    if (signal?.aborted) return;

    const { protocol } = this.#store;
    const { consumer, listen } = this.#settings;
    const run = new Run(protocol, this.#settings, this.#handle);
    const dispatcher = new Dispatcher(run, until, this.#declaration());
    signal?.addEventListener("abort", run.stop);
    this.#checkPool(run);

    const ended = new AbortController();
    const watching = protocol.watch?.(consumer, listen ? dispatcher.wake : undefined, ended.signal);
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
    if (!this.#settings.declare) return undefined;
    return { eventTypes: this.#fallback ? null : [...this.#eventTypes].sort(), retry: this.#settings.retry };
  }

  #checkUndeclared(): void {
    if (this.#settings.declare && this.#activeRuns > 0) {
      throw new TypeError("the worker has already declared its event types; hint: add all handlers before run()");
    }
  }

  #checkPool(run: Run<Tx>): void {
    const size = this.#store.protocol.poolSize();
    const needed = this.#settings.concurrency + 1;

    if (size === "hidden") {
      run.warn("the worker cannot close a connection that hangs; hint: pass the option `pool` to createPostbox");
    } else if (size !== undefined && size < needed) {
      run.warn(`the pool's size is ${size}, so heartbeats wait for handlers; hint: allow ${needed} connections`);
    }
  }

  readonly #handle = (tx: Tx, event: QueuedEvent, cancellation: AbortController): Promise<void> => {
    const handler = this.#eventTypes.has(event.eventType) ? this.#handlers.get(keyOf(event)) : this.#fallback;
    if (!handler) {
      return Promise.reject(new UnhandledError(`${keyOf(event)} has no handler; hint: ${UNHANDLED_HINT}`));
    }

    return continueContext(event, cancellation, () => runChain(this.#middleware, tx, event, () => handler(tx, event)));
  };
}

function keyOf(event: { eventType: string; schemaVersion: number }): string {
  return `event type ${JSON.stringify(event.eventType)}, version ${event.schemaVersion},`;
}
