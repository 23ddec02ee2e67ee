// The conformance driver: `driver.mjs ADAPTER URL`. The suite's README describes its requests.

import { createInterface } from "node:readline";
import { context, trace } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import * as library from "postbox";
import { schemaSql } from "postbox/schema";
import { handle, published } from "postbox/testing";
import { ADAPTERS, postboxOf } from "./adapters.mjs";
import { fromWire, OrderPlaced, toWire, type WireEvent } from "./events.mjs";
import { runCall, runCallScript, runScript, tenants } from "./script.mjs";
import { serve } from "./server.mjs";

type Texts<Name extends string> = Record<Name, string>;

/** A step has the fields that its action needs. */
type Step = Texts<"do" | "sql" | "order" | "total" | "note" | "consumer" | "seq" | "entity" | "id" | "action"> &
  Texts<"aggregate_type" | "aggregate_id" | "event_id"> & { event: WireEvent; events: WireEvent[]; data: unknown };

interface Request extends Texts<"do" | "body" | "consumer" | "framework"> {
  steps: Step[];
  rollback?: boolean;
  traceparent?: string;
  correlation_id?: string;
  with: "pool" | "connection";
  event: WireEvent;
  headers: Record<string, string>;
  key?: string;
  secrets: string[];
  database: Parameters<typeof schemaSql>[0];
  part: Parameters<typeof schemaSql>[1];
  concurrency: number;
  batch?: number;
  patience_s: number;
  timeout_s?: number;
  statement_timeout_s?: number;
  warn_after_s?: number;
  shutdown_timeout_s?: number;
  tenant?: boolean;
  own_session?: boolean;
  rate?: string;
  order?: library.ConsumerOptions["order"];
  until_empty?: boolean;
  middleware?: boolean;
  without_transaction?: boolean;
  list?: "with_transaction" | "without_transaction";
}

const KINDS = {
  not_in_transaction: library.NotInTransactionError,
  payload_too_large: library.PayloadTooLargeError,
  invalid_event: library.InvalidEventError,
  sequence_conflict: library.SequenceConflictError,
  invalid_id: library.InvalidIdError,
  not_installed: library.NotInstalledError,
  bad_message: library.BadMessageError,
  bad_signature: library.BadSignatureError,
};

context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
const [name = "", url = ""] = process.argv.slice(2);
const connect = ADAPTERS[name];
if (!connect) throw new Error(`there is no adapter ${name}`);
const db = await connect(url, { schema: process.env.SCHEMA });
const postbox = postboxOf(db);
const stop = new AbortController();
const workers: Promise<void>[] = [];

function applyTyped(
  tx: unknown,
  { eventId, data }: Omit<library.BatchEvent<typeof OrderPlaced>, "eventType">,
): Promise<unknown> {
  return db.effect(tx, eventId, `${data.total}|${data.note}`);
}

function logList(events: library.QueuedEvent[]): void {
  console.error(`list ${events.map(({ eventId }) => eventId).join(",")};`);
}

function createListConsumer(request: Request, options: library.ConsumerOptions): library.Consumer<unknown> {
  const consumer = postbox.consumer(request.consumer, options);

  if (request.list === "without_transaction") {
    return consumer.onBatchWithoutTransaction([OrderPlaced, "script"], async (events) => {
      logList(events);

      for (const event of events) {
        if (event.eventType === "script") await runCallScript(event);
        else console.error(`typed ${event.data.total};`);
      }
    });
  }

  return consumer.onBatch([OrderPlaced, "script"], async (tx, events) => {
    logList(events);

    for (const event of events) {
      if (event.eventType === "script") await runScript(db, tx, event);
      else await applyTyped(tx, event);
    }
  });
}

function createConsumer(name: string, options?: library.ConsumerOptions): library.Consumer<unknown> {
  return postbox
    .consumer(name, options)
    .on(OrderPlaced, applyTyped)
    .on("script", 1, (tx, event) => runScript(db, tx, event))
    .on("raw", 1, async (tx, event) => {
      await db.effect(tx, event.eventId, JSON.stringify({ ...toWire(event), attempts: event.attempts }));
      const { sql, act } = event.headers;
      if (sql) await db.sql(tx, sql);
      if (act === "forward") {
        await postbox.publish(tx, { aggregateType: "raw", aggregateId: "forwarded", eventType: "forwarded" });
      }
      if (act === "fail") throw new Error("it failed");
      if (act === "later") throw new library.TryLater(3_600_000);
      if (act === "crash") process.kill(process.pid, "SIGKILL");
    });
}

async function work(request: Request): Promise<string | undefined> {
  const toMs = (seconds: number | undefined): number | undefined => seconds && Math.round(seconds * 1000);
  const options = {
    concurrency: request.concurrency,
    batch: request.batch,
    ownSession: request.own_session,
    rate: request.rate,
    order: request.order,
    timeoutMs: request.timeout_s === 0 ? Infinity : toMs(request.timeout_s),
    statementTimeoutMs: toMs(request.statement_timeout_s),
    warnAfterMs: toMs(request.warn_after_s),
    shutdownTimeoutMs: toMs(request.shutdown_timeout_s),
  };
  const consumer = request.list ? createListConsumer(request, options) : createConsumer(request.consumer, options);
  if (request.without_transaction) consumer.onWithoutTransaction("call", 1, runCall);

  for (const name of request.middleware ? ["outer", "inner"] : []) {
    consumer.use(async (_tx, _event, next) => {
      console.error(`before ${name}`);
      await next();
      console.error(`after ${name}`);
    });
  }

  if (request.until_empty) return tenants.run("run", () => consumer.runUntilEmpty(stop));

  const running = tenants.run("run", () => consumer.run(stop));
  const ended = running.catch((error: unknown) => {
    console.error(error);
    process.exit(1);
  });
  workers.push(ended);
  return undefined;
}

async function runStep(tx: unknown, step: Step): Promise<unknown> {
  const typed = (): library.TypedEvent => OrderPlaced.create({ ...step, total: BigInt(step.total) });
  const position = (): library.Position => ({
    aggregateType: step.aggregate_type,
    aggregateId: step.aggregate_id,
    aggregateSeq: BigInt(step.seq),
  });
  switch (step.do) {
    case "sql":
      return db.sql(tx, step.sql).then(() => null);
    case "publish":
      return postbox.publish(tx, fromWire(step.event));
    case "publish_all":
      return postbox.publishAll(tx, step.events.map(fromWire));
    case "publish_typed":
      return postbox.publish(tx, typed());
    case "next_seq":
      return String(await postbox.nextSeq(tx, step.aggregate_type, step.aggregate_id));
    case "once":
      return postbox.once(tx, step.consumer, step.event_id);
    case "in_order":
      return postbox.acceptInOrder(tx, step.consumer, { ...position(), eventId: step.event_id });
    case "newer":
      return postbox.acceptNewer(tx, step.consumer, position());
    case "audit":
      return postbox.audit(tx, step);
    case "published":
      return (await published(postbox, tx)).map(toWire);
    case "handle_typed":
      return handle(createConsumer("billing"), tx, typed());
    default:
      throw new Error(`there is no step ${step.do}`);
  }
}

async function runTransaction(request: Request): Promise<unknown[]> {
  const results: unknown[] = [];
  const rollback = new Error("roll back");
  const run = (): Promise<void> =>
    db.transaction(async (tx) => {
      for (const step of request.steps) results.push(await runStep(tx, step));
      if (request.rollback) throw rollback;
    });
  const [, traceId = "", spanId = "", flags = ""] = request.traceparent?.split("-") ?? [];
  const traced = trace.setSpanContext(context.active(), { traceId, spanId, traceFlags: parseInt(flags, 16) });
  try {
    await context.with(traced, () => library.withCorrelationId(request.correlation_id, run));
  } catch (error) {
    if (error !== rollback) throw error;
  }
  return results;
}

async function answer(request: Request): Promise<unknown> {
  switch (request.do) {
    case "transaction":
      return runTransaction(request);
    case "outside":
      return db.outside(request.with, (tx) => postbox.publish(tx, fromWire(request.event)));
    case "decode":
      return toWire(library.decodeMessage({ ...request, body: Buffer.from(request.body, "base64") }));
    case "verify":
      library.verifySignature(request.secrets, { ...request, body: Buffer.from(request.body, "base64") });
      return true;
    case "schema":
      return schemaSql(request.database, request.part);
    case "work":
      return work(request);
    case "serve":
      return serve(db, request.framework, request.patience_s * 1000, request.tenant ?? true);
    default:
      throw new Error(`there is no request ${request.do}`);
  }
}

const lines = createInterface({ input: process.stdin });
process.on("SIGTERM", () => {
  lines.close();
});
for await (const line of lines) {
  const request = JSON.parse(line, (_, value: unknown) => value ?? undefined) as Request;
  const reply = await answer(request).then(
    (ok) => ({ ok: ok ?? null }),
    (error: unknown) => ({
      error: Object.entries(KINDS).find(([, kind]) => error instanceof kind)?.[0] ?? "other",
      message: String(error),
    }),
  );
  console.log(JSON.stringify(reply));
}
stop.abort();
await Promise.all(workers);
await db.close();
process.exit(0);
