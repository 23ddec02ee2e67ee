// Logs the handlers' failures, and summarizes repeats. The caller passes the time in.
//
// Failures are similar if they share the event type, the error's class, the outcome, and the message apart from words
// with digits. The first three in a minute are logged, and one line counts the rest when the minute or the worker ends.

const WINDOW_MS = 60_000;
const LOGGED_MAX = 3;
/** From this many groups on, new ones ignore the message. From twice as many, they differ only in the outcome. */
const GROUPS_MAX = 50;
const TEXT_CHARS_MAX = 1_000;

export interface Entry {
  event: { eventId: string; eventType: string; aggregateType: string; aggregateId: string; attempts: number };
  /** Set if the handler takes a list, of which `event` is the first. */
  listLength?: number | undefined;
  errorClass: string;
  message: string;
  frames: string[];
  isDead: boolean;
}

interface Group {
  eventType: string;
  isDead: boolean;
  count: number;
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
    group.lastMessage = oneLine(entry.message);
    if (group.count > LOGGED_MAX) return;

    const { event } = entry;
    const aggregate = oneLine(`${event.aggregateType}/${event.aggregateId}`);
    const subject = `type ${oneLine(event.eventType)}, aggregate ${aggregate}, attempt ${event.attempts + 1}`;
    const death = entry.isDead ? `; the event is dead; ${this.#hint}` : "";
    const list = entry.listLength === undefined ? "" : `, first in a list of ${entry.listLength},`;
    const line = `${this.#prefix} ${subject}: event ${event.eventId}${list} failed: ${group.lastMessage}${death}`;
    console.error(group.count === 1 ? [line, ...entry.frames.map(oneLine)].join("\n") : line);
  }

  /** Writes the counts if the minute has ended. */
  tick(now: number): void {
    if (now >= this.#endsAt) this.flush();
  }

  flush(): void {
    for (const { eventType, isDead, count, lastMessage } of this.#groups.values()) {
      if (count <= LOGGED_MAX) continue;

      const summary = `${count - LOGGED_MAX} more failures within a minute, the last with: ${lastMessage}`;
      const death = isDead ? `; their events are dead; ${this.#hint}` : "";
      console.error(`${this.#prefix} type ${eventType}: ${summary}${death}`);
    }

    this.#groups.clear();
    this.#endsAt = Infinity;
  }

  #groupOf({ event, errorClass, message, isDead }: Entry): Group {
    const groups = this.#groups;
    const words = oneLine(message).split(" ");
    let eventType = oneLine(event.eventType);
    let key = JSON.stringify([isDead, eventType, errorClass, words.filter((word) => !/\d/.test(word))]);

    if (groups.size >= GROUPS_MAX && !groups.has(key)) key = JSON.stringify([isDead, eventType, errorClass]);
    if (groups.size >= 2 * GROUPS_MAX && !groups.has(key)) {
      key = String(isDead);
      eventType = "*";
    }

    return groups.getOrInsert(key, { eventType, isDead, count: 0, lastMessage: "" });
  }
}

/** Shortens a user's text, and keeps it from starting a log line of its own. */
function oneLine(text: string): string {
  return text.slice(0, TEXT_CHARS_MAX).replace(/[\p{Cc}\u2028-\u202e\u2066-\u2069]/gu, " ");
}
