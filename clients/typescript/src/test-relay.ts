// Runs a test's events from the outbox through consumers, without a relay or a queue.

import { STATEMENT_TIMEOUT_MS } from "./core/deadline.js";
import { PostboxError } from "./core/errors.js";
import type { Events } from "./queue/protocol.js";
import { abandon } from "./session/session.js";
import type { OutboxRow, PublishedEvent, QueuedEvent, Store } from "./sql/store.js";
import type { Consumer } from "./worker/consumer.js";
import { batchOf } from "./worker/settings.js";
import { tryGuarded, tryHandler } from "./worker/trial.js";

/** Ends a drain whose handlers publish in a cycle. */
const EVENTS_MAX = 10_000;

/** What has happened to a row of the outbox. */
interface Progress {
  dueAtMs: number;
  isDelivered: boolean;
}

/** For each event id, the number of failed attempts until the event is applied. */
type Inbox = Map<string, number | "applied">;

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
  readonly #inboxes: Map<Consumer<Tx>, Inbox>;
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
   * events in order. A handler that takes a list gets the due events together, up to its `batch`.
   *
   * @throws What a handler throws. Its writes are undone, and the next call tries again.
   */
  async drain(): Promise<PublishedEvent[]> {
    const events: PublishedEvent[] = [];
    let afterId = this.#startId;

    for (;;) {
      const rows = await this.#read(afterId);
      const last = rows.at(-1);
      if (!last) return events;

      afterId = last.id;
      const due = rows.filter(({ progress }) => !progress.isDelivered && progress.dueAtMs <= this.#nowMs);

      for (const [index, { event, progress }] of due.entries()) {
        if (events.length === EVENTS_MAX) {
          throw new PostboxError(`more than ${EVENTS_MAX} events; hint: look for a cycle with ${event.eventType}`);
        }

        for (const [consumer, inbox] of this.#inboxes) {
          if (isPending(consumer, inbox, event)) await this.#deliver(consumer, inbox, due.slice(index));
        }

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

  /** Makes one handler call, for the first of the rows. A list also takes the pending events of the further rows. */
  async #deliver(consumer: Consumer<Tx>, inbox: Inbox, rows: OutboxRow[]): Promise<void> {
    const { handlers, settings } = consumer;
    const lengthMax = handlers.takesList ? batchOf(settings, true) : 1;
    const taken = new Map<string, QueuedEvent>();

    for (const row of rows) {
      const { eventId } = row.event;
      if (taken.has(eventId) || !isPending(consumer, inbox, row.event)) continue;

      const attempts = Number(inbox.get(eventId) ?? 0);
      inbox.set(eventId, attempts + 1);
      taken.set(eventId, toQueued(row, attempts));
      if (taken.size === lengthMax) break;
    }

    const events = [...taken.values()] as Events;
    if (handlers.needsTransaction(events[0])) {
      await this.#inTransaction(consumer.store, (tx) => tryGuarded(consumer, tx, events));
    } else {
      await tryHandler(consumer, events);
    }

    for (const eventId of taken.keys()) inbox.set(eventId, "applied");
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

function isPending<Tx>(consumer: Consumer<Tx>, inbox: Inbox, event: PublishedEvent): boolean {
  return inbox.get(event.eventId) !== "applied" && consumer.handlers.takesType(event);
}

function toQueued({ event, createdAt }: OutboxRow, attempts: number): QueuedEvent {
  const { destination, ...message } = event;
  const topic = destination ?? message.aggregateType;
  return { ...message, topic, attempts, publishedAt: createdAt, isBackfill: false };
}
