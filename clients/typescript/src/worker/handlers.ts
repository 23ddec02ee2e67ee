// A consumer's handlers and middleware, and how an event reaches them.

import { continueContext } from "../core/context.js";
import { placeInCode } from "../core/place.js";
import type { Protocol } from "../queue/protocol.js";
import { guardWrites } from "../session/beside.js";
import type { Lifetime } from "../session/lifetime.js";
import type { QueuedEvent } from "../sql/store.js";
import { trapExit } from "./exit.js";
import { type Middleware, runChain } from "./middleware.js";
import { UnhandledError } from "./outcome.js";
import { telemetry } from "./telemetry.js";

const UNKNOWN_TYPE_HINT = "add one, and retry the event if it is dead";
const UNKNOWN_VERSION_HINT = "add one for that version, and retry the event if it is dead";

export type Route = Pick<QueuedEvent, "eventType" | "schemaVersion">;

export interface Registration<Tx> {
  hasTransaction: boolean;
  handler: (tx: Tx, event: QueuedEvent) => PromiseLike<unknown>;
}

type Entry<Tx> = Registration<Tx> & { description: string };

export class Handlers<Tx> {
  readonly #protocol: Protocol<Tx>;
  readonly #builtIn: Middleware<unknown>[];
  readonly #middleware: Middleware<Tx>[];
  readonly #entries = new Map<string, Entry<Tx>>();
  readonly #eventTypes = new Set<string>();
  #fallback: Entry<Tx> | undefined;
  hasAnyWithTransaction = false;

  constructor(protocol: Protocol<Tx>, consumer: string) {
    const builtIn = telemetry(consumer);
    this.#protocol = protocol;
    this.#builtIn = builtIn ? [builtIn] : [];
    this.#middleware = [...this.#builtIn];
  }

  /** `null` means all types. */
  get eventTypes(): string[] | null {
    return this.#fallback ? null : [...this.#eventTypes].sort();
  }

  use(middleware: Middleware<Tx>): void {
    this.#middleware.push(middleware);
  }

  add(route: Route | "fallback", registration: Registration<Tx>): void {
    const name = route === "fallback" ? "the fallback handler" : `the handler of ${route.eventType}`;
    const place = placeInCode();
    const entry = { ...registration, description: place ? `${name} (${place})` : name };

    if (route === "fallback") {
      if (this.#fallback) throw new TypeError("the consumer already has a fallback handler");
      this.#fallback = entry;
    } else {
      if (this.#entries.has(keyOf(route))) throw new TypeError(`${keyOf(route)} already has a handler`);
      this.#entries.set(keyOf(route), entry);
      this.#eventTypes.add(route.eventType);
    }
    this.hasAnyWithTransaction ||= registration.hasTransaction;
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
    return this.#fallback !== undefined || this.#eventTypes.has(eventType);
  }

  needsTransaction(event: Route): boolean {
    return this.#find(event)?.hasTransaction ?? true;
  }

  /** `tx` is undefined unless the event needs one. With its `lifetime`, writes beside it are refused. */
  async run(event: QueuedEvent, cancellation: AbortController, tx?: Tx, lifetime?: Lifetime): Promise<void> {
    const entry = this.#find(event);
    if (!entry) {
      const hint = this.takesType(event) ? UNKNOWN_VERSION_HINT : UNKNOWN_TYPE_HINT;
      throw new UnhandledError(`${keyOf(event)} has no handler; hint: ${hint}`);
    }

    const { handler, hasTransaction, description } = entry;
    const lender = lifetime && this.#protocol.lender();
    const writeGuard = lender && guardWrites(lender, lifetime, description);
    const chain = hasTransaction ? this.#middleware : this.#builtIn;
    const handle = (): Promise<void> => runChain(chain, tx as Tx, event, () => handler(tx as Tx, event));

    return trapExit((call) => continueContext(event, { call, cancellation, writeGuard }, handle));
  }

  #find(event: Route): Entry<Tx> | undefined {
    return this.#eventTypes.has(event.eventType) ? this.#entries.get(keyOf(event)) : this.#fallback;
  }
}

function keyOf(event: Route): string {
  return `event type ${JSON.stringify(event.eventType)}, version ${event.schemaVersion},`;
}
