// The options of the SQL routine `join_queue`. The database validates them.

import { randomUUID } from "node:crypto";

/**
 * How a consumer retries a failed event. A value that no running worker sets returns to what SQL or a configuration
 * file has set, or else to its default.
 */
export interface RetryPolicy {
  /** The number of attempts after which an event is dead. The default is 300, which takes about a day. */
  attemptsMax?: number | undefined;
  /** The wait after the first failed attempt. It doubles with each further one. */
  backoffMs?: number | undefined;
  /** The longest wait between two attempts. */
  backoffMaxMs?: number | undefined;
  /** Whether a dead event holds back the later events of its aggregate. */
  deadBlocks?: boolean | undefined;
}

export interface Declaration {
  /** `null` means all types. */
  eventTypes: string[] | null;
  retry: RetryPolicy;
  rate: string | undefined;
  order: string | undefined;
  timeoutMs: number;
}

/** The longest time limit that the database accepts. A longer limit counts as none. */
const TIMEOUT_MS_MAX = 2_000_000_000;

/** Shows the database that one program has several consumers, of which none is another's new name. */
const PROCESS = randomUUID();

export function declarationJson({ eventTypes, retry, rate, order, timeoutMs }: Declaration, worker: string): string {
  return JSON.stringify({
    worker,
    process: PROCESS,
    timeout_ms: timeoutMs > TIMEOUT_MS_MAX ? 0 : timeoutMs,
    event_types: eventTypes,
    attempts_max: retry.attemptsMax,
    backoff_ms: retry.backoffMs,
    backoff_max_ms: retry.backoffMaxMs,
    dead_blocks: retry.deadBlocks,
    rate,
    order,
  });
}
