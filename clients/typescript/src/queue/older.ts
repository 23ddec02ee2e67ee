// All that a worker does on a queue without `dispatch_leases` and `fail_lease`.

import { isTrue, SAVEPOINT } from "../session/session.js";
import { errno, sqlstate } from "../sql/failure.js";
import { sql, type Statement } from "../sql/statement.js";
import { type Ending, type Lease, type Protocol, type Reply, type Report, toLeases, type Verdict } from "./protocol.js";
import type { Call, QueueSettings } from "./queue.js";

/** The wait after a failure that is not the event's fault. */
const CONFLICT_DELAY_MS = 20;
/** Every sixth optimistic lock of an event uses an attempt, as in `fail_lease`. */
const STALE_PER_ATTEMPT = 6;
/** An event that succeeds leaves its count behind, so the oldest counts are dropped. */
const STALE_EVENTS_MAX = 10_000;
const OUTCOMES = {
  not_begun: "deferred",
  ended: "ended",
  later: "deferred",
  permanent: "dead",
  unhandled: "unhandled",
  error: "failed",
  external: "failed",
};

/** MySQL reports a routine that is not granted as 1370, whether or not it exists. */
export function isRoutineMissing(error: unknown): boolean {
  return sqlstate(error) === "42883" || errno(error) === 1305 || errno(error) === 1370;
}

export class OlderQueue {
  /** Whether the queue lacks `dispatch` too. */
  isFirstVersion = false;
  readonly firstFinish: Statement[] = [sql`RELEASE ${SAVEPOINT}`];

  readonly #protocol: Protocol<unknown>;
  readonly #settings: QueueSettings;
  readonly #call: Call;
  readonly #staleCounts = new Map<string, number>();

  constructor(protocol: Protocol<unknown>, settings: QueueSettings, call: Call) {
    this.#protocol = protocol;
    this.#settings = settings;
    this.#call = call;
  }

  /** `list` has the arguments of `dispatch`. */
  async dispatch(list: Statement, report: Report): Promise<Reply> {
    if (this.isFirstVersion) return this.#take(report);

    try {
      return await this.#dispatch(list, report);
    } catch (error) {
      if (!isRoutineMissing(error)) throw error;

      this.isFirstVersion = true;
      return this.#take(report);
    }
  }

  async #dispatch(list: Statement, report: Report): Promise<Reply> {
    const { schema, text } = this.#protocol;

    const lost: string[] = [];
    for (const lease of report.withTransaction) {
      const [row] = await this.#call(sql`CALL ${schema}.check_lease(${text(lease)})`);
      if (isTrue(row?.is_lost)) lost.push(lease);
    }

    const result = await this.#call(sql`CALL ${schema}.dispatch(${list})`);
    const leases = toLeases(this.#protocol.leasedRows(result), "older");

    const mayBeDrained = report.untilEmpty && leases.length === 0;
    const [row] = mayBeDrained ? await this.#call(this.#protocol.isDrained(this.#settings.consumer)) : [];
    return { leases, lost, isDrained: isTrue(row?.is_drained), leaseMs: 0 };
  }

  /** The first version cannot return a lease, so nothing is taken ahead. */
  async #take({ concurrency, held, max, untilEmpty }: Report): Promise<Reply> {
    const { consumer, batch } = this.#settings;
    const hasFreeSlot = max > 0 && Object.keys(held).length < concurrency;
    if (!hasFreeSlot) return { leases: [], lost: [], isDrained: false, leaseMs: 0 };

    const result = await this.#call(this.#protocol.take(consumer, batch), "transaction");
    const leases = toLeases(this.#protocol.leasedRows(result), "first");
    return { leases, lost: [], isDrained: untilEmpty && leases.length === 0, leaseMs: 0 };
  }

  firstBegin(lease: Lease): Statement[] {
    const { schema, uuid } = this.#protocol;
    // Prisma cannot read the type `void`, which `complete` returns.
    return [sql`SELECT ${schema}.complete(${uuid(lease.id)}) IS NULL`, SAVEPOINT];
  }

  async fail(lease: Lease, ending: Ending): Promise<Verdict> {
    const { schema, text, uuid, float } = this.#protocol;
    const outcome = this.#outcomeOf(lease, ending);
    const reason = text(ending.reason);
    const seconds = float((ending.kind === "later" ? ending.delayMs : CONFLICT_DELAY_MS) / 1000);

    if (lease.version === "older") {
      await this.#call(
        sql`CALL ${schema}.end_lease(${text(lease.id)}, ${text(outcome)}, ${reason}, ${seconds})`,
        "seizing",
      );
    } else if (outcome === "deferred") {
      await this.#call(sql`SELECT ${schema}.defer(${uuid(lease.id)}, ${seconds}, ${reason})`, "transaction");
    } else {
      await this.#call(sql`SELECT ${schema}.fail(${uuid(lease.id)}, ${reason})`, "transaction");
    }

    // A last attempt is not recognized here, because only the database knows the retry policy.
    const isFinal = outcome === "ended" || (outcome === "dead" && lease.events.length === 1);
    return { outcome, isDead: lease.version === "older" && isFinal };
  }

  #outcomeOf(lease: Lease, { kind, code, number }: Ending): string {
    if (["40001", "40P01"].includes(code) || [1213, 1020].includes(number)) return "deferred";
    if (kind !== "stale") return OUTCOMES[kind];

    const { eventId } = lease.events[0];
    const count = (this.#staleCounts.get(eventId) ?? 0) + 1;
    this.#staleCounts.set(eventId, count);

    const [oldest = ""] = this.#staleCounts.keys();
    if (this.#staleCounts.size > STALE_EVENTS_MAX) this.#staleCounts.delete(oldest);
    return count % STALE_PER_ATTEMPT === 0 ? "failed" : "deferred";
  }
}
