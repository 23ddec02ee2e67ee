// A consumer's handlers and middleware, and how an event reaches them.

import { continueContext } from "../core/context.js";
import { placeInCode } from "../core/place.js";
import type { Events, Lease, Protocol } from "../queue/protocol.js";
import { guardWrites } from "../session/beside.js";
import type { Lifetime } from "../session/lifetime.js";
import { trapExit } from "./exit.js";
import type { Route } from "./list.js";
import { type EventMiddleware, type Middleware, runChain } from "./middleware.js";
import { UnhandledError } from "./outcome.js";
import { type Telemetry, telemetry } from "./telemetry.js";

const UNKNOWN_TYPE_HINT = "add one, and retry the event if it is dead";
const UNKNOWN_VERSION_HINT = "add one for that version, and retry the event if it is dead";
const ONLY_HANDLER = "a handler that takes a list must be its consumer's only handler";
const ONLY_HANDLER_HINT = "name all types in one call of onBatch, or create another consumer";
const NO_MIDDLEWARE =
  "middleware wraps the call for one event, so it cannot wrap a handler that takes a list; " +
  "hint: move the middleware's code into the handler";

export interface Registration<Tx> {
  hasTransaction: boolean;
  /** It gets exactly one event, unless it takes a list. */
  handler: (tx: Tx, events: Events) => PromiseLike<unknown>;
}

type Entry<Tx> = Registration<Tx> & { description: string };

export class Handlers<Tx> {
  readonly #protocol: Protocol<Tx>;
  readonly #telemetry: Telemetry | undefined;
  readonly #middleware: Middleware<Tx>[] = [];
  /** The part of `#middleware` that ignores its `tx`. */
  readonly #middlewareWithoutTransaction: Middleware<Tx>[] = [];
  /** The handler of each event type and schema version. */
  readonly #entries = new Map<string, Map<number, Entry<Tx>>>();
  #fallback: Entry<Tx> | undefined;
  #list: Entry<Tx> | undefined;
  hasAnyWithTransaction = false;

  constructor(protocol: Protocol<Tx>, consumer: string) {
    this.#protocol = protocol;
    this.#telemetry = telemetry(consumer);
  }

  /** `null` means all types. */
  get eventTypes(): string[] | null {
    return this.#fallback ? null : [...this.#entries.keys()].sort();
  }

  get takesList(): boolean {
    return this.#list !== undefined;
  }

  use(middleware: Middleware<Tx>): void {
    if (this.#list) throw new TypeError(NO_MIDDLEWARE);
    this.#middleware.push(middleware);
  }

  around(middleware: EventMiddleware): void {
    const adapted: Middleware<Tx> = (_tx, event, next) => middleware(event, next);
    this.use(adapted);
    this.#middlewareWithoutTransaction.push(adapted);
  }

  add(route: Route | "fallback", registration: Registration<Tx>): void {
    if (this.#list) throw new TypeError(`${ONLY_HANDLER}; hint: ${ONLY_HANDLER_HINT}`);

    if (route === "fallback") {
      if (this.#fallback) throw new TypeError("the consumer already has a fallback handler");
      this.#fallback = toEntry("the fallback handler", registration);
    } else {
      if (this.#handlerOf(route)) throw new TypeError(`${nameOf(route)} already has a handler`);
      this.#route(route, toEntry(`the handler of ${route.eventType}`, registration));
    }
    this.hasAnyWithTransaction ||= registration.hasTransaction;
  }

  addList(routes: readonly Route[], registration: Registration<Tx>): void {
    if (this.eventTypes?.length !== 0) throw new TypeError(`${ONLY_HANDLER}; hint: ${ONLY_HANDLER_HINT}`);
    if (this.#middleware.length > 0) throw new TypeError(NO_MIDDLEWARE);
    if (routes.length === 0) throw new TypeError("the list of event types is empty; hint: name at least one type");

    const repeated = routes.map(nameOf).find((name, index, names) => names.indexOf(name) < index);
    if (repeated) throw new TypeError(`${repeated} is named twice; hint: name each type once`);

    this.#list = toEntry("the handler that takes a list", registration);
    for (const route of routes) this.#route(route, this.#list);
    this.hasAnyWithTransaction = registration.hasTransaction;
  }

  #route({ eventType, schemaVersion }: Route, entry: Entry<Tx>): void {
    this.#entries.getOrInsert(eventType, new Map()).set(schemaVersion, entry);
  }

  /** Only the pool shows a handler's writes beside its transaction. */
  requirePool(): void {
    const hint = this.#protocol.missingPoolHint;
    if (hint === undefined || !this.hasAnyWithTransaction) return;

    throw new TypeError(
      "createPostbox got no option `pool`, so the consumer cannot notice a write beside a handler's transaction, " +
        `which a retry would repeat; hint: ${hint}`,
    );
  }

  takesType({ eventType }: Route): boolean {
    return this.#fallback !== undefined || this.#entries.has(eventType);
  }

  needsTransaction(event: Route): boolean {
    return (this.#list ?? this.#find(event))?.hasTransaction ?? true;
  }

  /** Divides a lease's events into the calls of their handlers. No call mixes repeats and first deliveries. */
  callsOf({ events, repeats }: Lease): Events[] {
    const hasTransaction = this.needsTransaction(events[0]);
    const calls: Events[] = [];

    for (const event of events) {
      // No rebuild can undo an external call, so a repeat does not make the call again.
      if (!hasTransaction && repeats.has(event)) continue;

      const last = calls.at(-1);
      if (this.#list && last && repeats.has(last[0]) === repeats.has(event)) last.push(event);
      else calls.push([event]);
    }
    return calls;
  }

  /** Makes one call. `tx` is undefined unless the handler needs one. With its `lifetime`, writes beside it are refused. */
  async run(events: Events, cancellation: AbortController, tx?: Tx, lifetime?: Lifetime): Promise<void> {
    const [first] = events;
    const { handler, hasTransaction, description } = this.#require(first);
    for (const event of events.slice(1)) this.#require(event);

    const lender = lifetime && this.#protocol.lender();
    const writeGuard = lender && guardWrites(lender, lifetime, description);
    const chain = hasTransaction ? this.#middleware : this.#middlewareWithoutTransaction;
    const handle = (): Promise<void> => runChain(chain, tx as Tx, first, () => handler(tx as Tx, events));
    const observe = (): Promise<void> => this.#telemetry?.(this.#list ? events : first, handle) ?? handle();

    // The context of a list belongs to none of its events.
    const headers = this.#list ? {} : first.headers;
    return trapExit((call) => continueContext(headers, { call, cancellation, writeGuard }, observe));
  }

  #require(event: Route): Entry<Tx> {
    const entry = this.#find(event);
    if (entry) return entry;

    const hint = this.takesType(event) ? UNKNOWN_VERSION_HINT : UNKNOWN_TYPE_HINT;
    throw new UnhandledError(`${nameOf(event)} has no handler; hint: ${hint}`);
  }

  #find(event: Route): Entry<Tx> | undefined {
    return this.#entries.has(event.eventType) ? this.#handlerOf(event) : this.#fallback;
  }

  #handlerOf({ eventType, schemaVersion }: Route): Entry<Tx> | undefined {
    return this.#entries.get(eventType)?.get(schemaVersion);
  }
}

function toEntry<Tx>(name: string, registration: Registration<Tx>): Entry<Tx> {
  const place = placeInCode();
  return { ...registration, description: place ? `${name} (${place})` : name };
}

function nameOf(event: Route): string {
  return `event type ${JSON.stringify(event.eventType)}, version ${event.schemaVersion},`;
}
