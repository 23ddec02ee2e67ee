// What differs between the databases in the queue's protocol, and the values that it exchanges.

import type { Message } from "../core/event.js";
import type { MaybePromise } from "../core/maybe-async.js";
import type { Lender } from "../session/beside.js";
import { isTrue, type Result, type Session } from "../session/session.js";
import type { Subscription } from "../sql/pg-pool.js";
import type { Statement } from "../sql/statement.js";
import type { QueuedEvent } from "../sql/store.js";

export type Events = [QueuedEvent, ...QueuedEvent[]];

/** The events of one transaction. */
export interface Lease {
  id: string;
  events: Events;
  /** The events that a rebuild delivers again. They repeat only the handler's own writes. */
  repeats: Set<QueuedEvent>;
}

/** What a worker tells `dispatch_leases`, whose comment explains each value. */
export interface Report {
  concurrency: number;
  held: Record<string, number | null>;
  max: number;
  done: string[];
  withTransaction: string[];
  withoutTransaction: string[];
  untilEmpty: boolean;
}

export interface Reply {
  leases: Lease[];
  lost: string[];
  isDrained: boolean;
  leaseMs: number;
  /** For how long a worker that listens has no reason to call, unless it is notified or a lease ends without a commit. */
  waitMs?: number | undefined;
  /** The reason of a handler's pause, while that pause lasts. */
  paused?: string | undefined;
  /** Why a run until empty cannot apply the events that were committed before it began. */
  obstacle?: string | undefined;
  /** All of the database's present warnings. Only some replies list them. */
  warnings?: Warning[] | undefined;
}

/** A message from the database for the worker's log. The code and the subject identify the warning. */
export interface Warning {
  code: string;
  subject: string;
  text: string;
  /** `error` marks a warning that belongs in the log of errors. */
  level?: string;
}

/** The arguments of `fail_lease`, whose comment explains each kind. */
export interface Ending {
  kind: "not_begun" | "ended" | "later" | "pause" | "stale" | "permanent" | "unhandled" | "error" | "external";
  /** The SQLSTATE, or empty. For the kinds `later` and `pause`, it is the id of the event that asks for the delay. */
  code: string;
  number: number;
  reason: string;
  delayMs: number;
}

/** The result of `fail_lease`. */
export interface Verdict {
  outcome: string;
  note?: string | undefined;
  isDead: boolean;
}

/** An event that `dispatch_leases` returns. PostgreSQL sends a small payload as hexadecimal text. */
export type LeasedRow = Record<string, unknown> & { aggregate_seq: string | null; payload: Buffer | string | null };

export interface Protocol<Tx, Own extends Session<Tx> = Session<Tx>> {
  readonly schema: Statement;
  readonly text: (value: string) => Statement;
  readonly integer: (value: number) => Statement;
  readonly float: (value: number) => Statement;

  session(): Own;
  /** Fails if the schema belongs to another installation. Only the default schema on MySQL needs that check. */
  checkOwner?(consumer: string): Statement | undefined;
  declare(consumer: string, options: string): Statement;
  /** What to do if the routine `join_queue` cannot be found. */
  readonly migrationHint: string;
  /** Ends the transactions of frozen workers, on a server whose `dispatch_leases` cannot do that. */
  endFrozen?(consumer: string): Statement;
  begin(lease: string): Statement[];
  /** The last statement returns `is_intact`. */
  finish(lease: string): Statement[];
  /** Runs a routine that does not commit by itself, in a transaction of its own. */
  sendAlone(session: Own, statement: Statement): Promise<Result>;
  /** The size above which `dispatch_leases` leaves a payload out, on a server that can do that. */
  readonly inlineBytesMax?: number;
  /** Returns the events of a dispatch, each with its payload. `session` is that of the dispatch. */
  leasedRows(result: Result, session: Own, consumer: string): MaybePromise<readonly LeasedRow[]>;
  /** Keeps the connection's settings from changing the text that `read` returns. */
  readIntact?<T>(session: Own, read: () => Promise<T>): Promise<T>;

  /** The pool, unless the ORM hides it. */
  lender(): Lender | undefined;
  /** Set if the ORM hides its pool and the application has not passed it. It says how to pass the pool. */
  readonly missingPoolHint?: string | undefined;
  /** Runs beside a worker until `stop`, and never rejects. With a subscription, it may report new events. */
  watch?(subscription: Subscription | undefined, stop: AbortSignal): Promise<void>;
}

/** Groups adjacent rows by their lease. */
export function toLeases(rows: readonly LeasedRow[]): Lease[] {
  const leases: Lease[] = [];
  for (const row of rows) {
    const id = String(row.lease);
    const event = toEvent(row);
    let lease = leases.at(-1);

    if (lease?.id === id) {
      lease.events.push(event);
    } else {
      lease = { id, events: [event], repeats: new Set() };
      leases.push(lease);
    }

    if (isTrue(row.is_repeat)) lease.repeats.add(event);
  }
  return leases;
}

function toEvent(row: LeasedRow): QueuedEvent {
  return {
    ...toMessage(row),
    topic: String(row.topic),
    attempts: Number(row.attempts),
    publishedAt: new Date(String(row.published_at)),
    isBackfill: isTrue(row.is_backfill),
  };
}

export function toMessage(row: LeasedRow): Message {
  return {
    eventId: String(row.event_id),
    eventType: String(row.event_type),
    aggregateType: String(row.aggregate_type),
    aggregateId: String(row.aggregate_id),
    aggregateSeq: row.aggregate_seq === null ? null : BigInt(row.aggregate_seq),
    schemaVersion: Number(row.schema_version),
    contentType: String(row.content_type),
    headers: JSON.parse(String(row.headers)) as Record<string, string>,
    payload: typeof row.payload === "string" ? Buffer.from(row.payload, "hex") : row.payload,
  };
}
