// Runs a test's events from the outbox through consumers, without a relay or a queue.

import { STATEMENT_TIMEOUT_MS } from "./core/deadline.js";
import { PostboxError } from "./core/errors.js";
import { abandon } from "./session/session.js";
import type { OutboxRow, PublishedEvent, Store } from "./sql/store.js";
import type { Consumer } from "./worker/consumer.js";
import { tryGuarded, tryHandler } from "./worker/trial.js";

/** Ends a drain whose handlers publish in a cycle. */
const EVENTS_MAX = 10_000;

/** What has happened to a row of the outbox. */
interface Progress {
  dueAtMs: number;
  isDelivered: boolean;
}

/**
 * Runs the events that a test publishes through the middleware and handlers of consumers. The role needs `SELECT` on
 * the outbox.
 *
 * @example
 * const relay = await TestRelay.start([billing, mail], tx);
 * await placeOrder(tx);
 * await relay.drain();
 */
export class TestRelay<Tx> {
  readonly #store: Store<Tx>;
  readonly #tx: Tx | undefined;
  /** For each consumer and event id, the number of failed attempts until the event is applied. */
  readonly #inboxes: Map<Consumer<Tx>, Map<string, number | "applied">>;
  readonly #progress = new Map<string, Progress>();
  #startId = "0";
  #nowMs = 0;

  private constructor(consumers: readonly Consumer<Tx>[], tx: Tx | undefined) {
    const [first] = consumers;
    if (!first) throw new TypeError("a test relay needs a consumer");

    this.#store = first.store;
    this.#tx = tx;
    this.#inboxes = new Map(consumers.map((consumer) => [consumer, new Map<string, number | "applied">()]));
  }

  /**
   * Starts after the events that are in the outbox now. With `tx`, everything runs in that transaction. Without it, the
   * relay sees committed events, and each handler commits.
   */
  static async start<Tx>(consumers: readonly Consumer<Tx>[], tx?: NoInfer<Tx>): Promise<TestRelay<Tx>> {
    const relay = new TestRelay(consumers, tx);
    relay.#startId = await relay.#inTransaction(relay.#store, (own) => relay.#store.highestId(own));
    return relay;
  }

  /**
   * Runs each new event through each consumer that handles its type, until the handlers publish no more. Returns the
   * events in order.
   *
   * @throws What a handler throws. Its writes are undone, and the next call tries again.
   */
  async drain(): Promise<PublishedEvent[]> {
    const events: PublishedEvent[] = [];
    let afterId = this.#startId;

    for (;;) {
      const rows = await this.#read(afterId);
      if (rows.length === 0) return events;

      for (const { id, event, createdAt, progress } of rows) {
        afterId = id;
        if (progress.isDelivered || progress.dueAtMs > this.#nowMs) continue;

        if (events.length === EVENTS_MAX) {
          throw new PostboxError(`more than ${EVENTS_MAX} events; hint: look for a cycle with ${event.eventType}`);
        }

        await this.#deliver(event, createdAt);
        progress.isDelivered = true;
        events.push(event);
      }
    }
  }

  /** Moves the relay's clock, so that the next `drain` runs the delayed events that are due by then. */
  async advance(ms: number): Promise<void> {
    if (!(ms >= 0)) throw new RangeError(`ms is ${ms}, but must be 0 or more`);

    // The delays of the events so far count from the earlier time.
    await this.#read(this.#startId);
    this.#nowMs += ms;
  }

  async #read(afterId: string): Promise<(OutboxRow & { progress: Progress })[]> {
    const rows = await this.#inTransaction(this.#store, (tx) => this.#store.outboxAfter(tx, afterId));

    return rows.map((row) => {
      const progress = this.#progress.getOrInsert(row.id, { dueAtMs: this.#nowMs + row.delayMs, isDelivered: false });
      return { ...row, progress };
    });
  }

  async #deliver({ destination, ...message }: PublishedEvent, publishedAt: Date): Promise<void> {
    for (const [consumer, inbox] of this.#inboxes) {
      const attempts = inbox.get(message.eventId) ?? 0;
      if (attempts === "applied" || !consumer.handlers.takesType(message)) continue;

      const topic = destination ?? message.aggregateType;
      const event = { ...message, topic, attempts, publishedAt, isBackfill: false };
      inbox.set(event.eventId, attempts + 1);

      if (consumer.handlers.needsTransaction(event)) {
        await this.#inTransaction(consumer.store, (tx) => tryGuarded(consumer, tx, event));
      } else {
        await tryHandler(consumer, event);
      }
      inbox.set(event.eventId, "applied");
    }
  }

  async #inTransaction<T>(store: Store<Tx>, work: (tx: Tx) => Promise<T>): Promise<T> {
    if (this.#tx !== undefined) return work(this.#tx);

    const session = store.protocol.session();

    try {
      const result = await work(await session.begin([]));
      await session.commit([]);
      session.release();
      return result;
    } catch (error) {
      await abandon(session, error, STATEMENT_TIMEOUT_MS);
      throw error;
    }
  }
}
