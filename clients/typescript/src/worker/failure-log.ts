// Logs the handlers' failures, and summarizes repeats. The caller passes the time in.
//
// Failures are similar if they share the event type, the error's class, the outcome, and the message apart from words
// with digits. The first three in a minute are logged, and one line counts the rest when the minute or the worker ends.

const WINDOW_MS = 60_000;
const LOGGED_MAX = 3;
/** From this many groups on, new ones ignore the message. From twice as many, they differ only in the outcome. */
const GROUPS_MAX = 50;
const TEXT_CHARS_MAX = 1_000;

/** What happens to a failure's events. After `split`, a batch's events run alone, and the one that fails is logged. */
export type Sequel = "retry" | "split" | "death";

export interface Entry {
  event: { eventId: string; eventType: string; aggregateType: string; aggregateId: string; attempts: number };
  /** Set if the handler takes a list, of which `event` is the first. */
  listLength?: number | undefined;
  error: unknown;
  errorClass: string;
  message: string;
  frames: string[];
  sequel: Sequel;
}

interface Group {
  eventType: string;
  sequel: Sequel;
  count: number;
  lastError: unknown;
  lastMessage: string;
}

export class FailureLog {
  readonly #prefix: string;
  readonly #hint: string;
  readonly #groups = new Map<string, Group>();
  #endsAt = Infinity;

  constructor(consumer: string) {
    const name = /^\w[\w.-]*$/.test(consumer) ? consumer : "NAME";
    this.#hint = `hint: fix the cause, and run \`postbox events retry --consumer ${name}\``;
    this.#prefix = `postbox: consumer ${oneLine(consumer)}:`;
  }

  add(entry: Entry, now: number): void {
    this.tick(now);
    this.#endsAt = Math.min(this.#endsAt, now + WINDOW_MS);

    const group = this.#groupOf(entry);
    group.count += 1;
    group.lastError = entry.error;
    group.lastMessage = oneLine(entry.message);
    if (group.count > LOGGED_MAX) return;

    const { event } = entry;
    const aggregate = oneLine(`${event.aggregateType}/${event.aggregateId}`);
    const subject = `type ${oneLine(event.eventType)}, aggregate ${aggregate}, attempt ${event.attempts + 1}`;
    const death = entry.sequel === "death" ? `; the event is dead; ${this.#hint}` : "";
    const list = entry.listLength === undefined ? "" : `, first in a list of ${entry.listLength},`;
    const line = `${this.#prefix} ${subject}: event ${event.eventId}${list} failed: ${group.lastMessage}${death}`;
    const frames = group.count === 1 ? entry.frames.map(oneLine) : [];
    write(entry.sequel, [line, ...frames].join("\n"), entry.error);
  }

  /** Writes the counts if the minute has ended. */
  tick(now: number): void {
    if (now >= this.#endsAt) this.flush();
  }

  flush(): void {
    for (const { eventType, sequel, count, lastError, lastMessage } of this.#groups.values()) {
      if (count <= LOGGED_MAX) continue;

      const summary = `${count - LOGGED_MAX} more failures within a minute, the last with: ${lastMessage}`;
      const death = sequel === "death" ? `; their events are dead; ${this.#hint}` : "";
      write(sequel, `${this.#prefix} type ${eventType}: ${summary}${death}`, lastError);
    }

    this.#groups.clear();
    this.#endsAt = Infinity;
  }

  #groupOf({ event, errorClass, message, sequel }: Entry): Group {
    const groups = this.#groups;
    const words = oneLine(message).split(" ");
    let eventType = oneLine(event.eventType);
    let key = JSON.stringify([sequel, eventType, errorClass, words.filter((word) => !/\d/.test(word))]);

    if (groups.size >= GROUPS_MAX && !groups.has(key)) key = JSON.stringify([sequel, eventType, errorClass]);
    if (groups.size >= 2 * GROUPS_MAX && !groups.has(key)) {
      key = sequel;
      eventType = "*";
    }

    return groups.getOrInsert(key, { eventType, sequel, count: 0, lastError: undefined, lastMessage: "" });
  }
}

/**
 * An error tracker that hooks the console takes the error from the arguments. `%c` keeps the console from printing that
 * argument, whose properties may hold a payload, as the parameters in Drizzle's errors do.
 */
function write(sequel: Sequel, text: string, error: unknown): void {
  const level = sequel === "split" ? "warn" : "error";
  console[level](`${text.replaceAll("%", "%%")}%c`, error);
}

/** Shortens a user's text, and keeps it from starting a log line of its own. */
function oneLine(text: string): string {
  return text.slice(0, TEXT_CHARS_MAX).replace(/[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu, " ");
}
