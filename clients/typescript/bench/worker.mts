// Runs one contender of `cargo x bench workers`. It prints the rate and the process's CPU time for each event, both from
// the first handler call to the last write.
// Usage: worker.mjs MODE URL EVENTS BYTES

import assert from "node:assert/strict";
import { randomBytes, randomUUID } from "node:crypto";
import { type ClientBase, Pool } from "pg";
import { parseJson, type QueuedEvent } from "postbox";
import { createPostbox } from "postbox/pg";
import { Logger, makeWorkerUtils, PgBoss, run } from "./peers/index.mjs";

const HANDLERS = 16;
const AGGREGATES = 3_000;
const INSERT = "INSERT INTO effect VALUES ($1)";
const INSERT_LIST = "INSERT INTO effect SELECT unnest($1::text[])";
/** A peer's jobs travel as one JSON text for each call, whose size is limited. */
const FILL_BYTES_MAX = 16_000_000;

type Event = Pick<QueuedEvent, "eventId" | "payload">;

interface Reading {
  elapsedMs: number;
  cpuUs: number;
}

const [mode = "", connectionString = "", count, size] = process.argv.slice(2);
const events = Number(count);
const bytes = Number(size);
const connection = { connectionString, max: HANDLERS + 4 };
const pool = new Pool(connection);

const finished = Promise.withResolvers<Reading>();
let start: Reading | undefined;
let written = 0;

function readClocks(): Reading {
  const { user, system } = process.cpuUsage();
  return { elapsedMs: performance.now(), cpuUs: user + system };
}

/** Runs a handler that writes this many effects. */
async function timed(handle: () => Promise<unknown>, effects = 1): Promise<void> {
  start ??= readClocks();
  await handle();

  written += effects;
  if (written !== events) return;

  const end = readClocks();
  finished.resolve({ elapsedMs: end.elapsedMs - start.elapsedMs, cpuUs: end.cpuUs - start.cpuUs });
}

/** Random hexadecimal digits compress badly. */
function randomPayload(): { text: string } {
  const digits = randomBytes(Math.ceil(bytes / 2)).toString("hex");
  return { text: digits.slice(0, bytes) };
}

/** The events' numbers, in groups that a peer can store with one call. */
function* fillGroups(): Generator<number[]> {
  const groupSize = Math.ceil(FILL_BYTES_MAX / (bytes + 1));

  for (let first = 0; first < events; first += groupSize) {
    yield Array.from({ length: Math.min(groupSize, events - first) }, (_, index) => first + index);
  }
}

/** The peers parse a job's payload before they call its handler. */
function parsedId({ eventId, payload }: Event): string {
  assert(parseJson(payload));
  return eventId;
}

function apply(db: ClientBase | Pool, event: Event): Promise<void> {
  return timed(() => db.query(INSERT, [parsedId(event)]));
}

async function postbox(): Promise<void> {
  await createPostbox(pool).consumer("billing", { concurrency: HANDLERS }).on("order", 1, apply).runUntilEmpty();
}

async function postboxList(): Promise<void> {
  await createPostbox(pool)
    .consumer("billing", { concurrency: HANDLERS })
    .onBatch(["order"], (tx, list) => timed(() => tx.query(INSERT_LIST, [list.map(parsedId)]), list.length))
    .runUntilEmpty();
}

async function postboxWithoutTransaction(): Promise<void> {
  await createPostbox(pool)
    .consumer("billing", { concurrency: HANDLERS })
    .onWithoutTransaction("order", 1, (event) => apply(pool, event))
    .runUntilEmpty();
}

/** The handlers alone, each in a transaction, without any queue. */
async function bare(): Promise<void> {
  const payload = Buffer.from(JSON.stringify(randomPayload()));
  let begun = 0;

  async function loop(client: ClientBase): Promise<void> {
    while (begun < events) {
      begun += 1;
      await client.query("BEGIN");
      await apply(client, { eventId: randomUUID(), payload });
      await client.query("COMMIT");
    }
  }

  const clients = await Promise.all(Array.from({ length: HANDLERS }, () => pool.connect()));
  await Promise.all(clients.map(loop));
  for (const client of clients) client.release();
}

async function pgBoss(isTransactional: boolean): Promise<void> {
  const filler = await new PgBoss({ ...connection, supervise: false }).start();
  await filler.createQueue("order");

  for (const group of fillGroups()) {
    const jobs = group.map(() => ({ data: randomPayload() }));
    await filler.insert("order", jobs);
  }

  await filler.supervise("order");
  await filler.stop();
  await pool.query("ANALYZE; CHECKPOINT");

  // A worker pauses after each job, unless the queue's statistics showed a backlog when its instance started.
  const boss = await new PgBoss(connection).start();
  const options = { localConcurrency: HANDLERS, pollingIntervalSeconds: 0.5, burstWhenReadyExceeds: 1 };
  if (isTransactional) {
    await boss.work("order", { ...options, transactional: true }, ([job], tx) =>
      timed(() => tx.executeSql(INSERT, [job?.id])),
    );
  } else {
    await boss.work("order", options, ([job]) => timed(() => pool.query(INSERT, [job?.id])));
  }

  await finished.promise;
  await boss.stop();
  await pool.query("DROP SCHEMA pgboss CASCADE");
}

async function graphileWorker(): Promise<void> {
  const shared = { connectionString, maxPoolSize: connection.max, logger: new Logger(() => () => undefined) };
  const utils = await makeWorkerUtils(shared);

  for (const group of fillGroups()) {
    const jobs = group.map((n) => ({
      identifier: "order",
      payload: randomPayload(),
      queueName: String(n % AGGREGATES),
    }));
    await utils.addJobs(jobs);
  }

  await utils.release();
  await pool.query("ANALYZE; CHECKPOINT");

  const runner = await run({
    ...shared,
    concurrency: HANDLERS,
    preset: { worker: { localQueue: { size: 500 }, completeJobBatchDelay: 0 } },
    taskList: { order: (_, { job }) => timed(() => pool.query(INSERT, [job.id])) },
  });

  await finished.promise;
  await runner.stop();
  await pool.query("DROP SCHEMA graphile_worker CASCADE");
}

const CONTENDERS: Record<string, () => Promise<void>> = {
  postbox,
  "postbox-list": postboxList,
  "postbox-without-transaction": postboxWithoutTransaction,
  bare,
  "pg-boss-transactional": () => pgBoss(true),
  "pg-boss": () => pgBoss(false),
  "graphile-worker": graphileWorker,
};

const contender = CONTENDERS[mode];
assert(contender, `unknown mode ${mode}`);
await contender();

const { rows } = await pool.query("SELECT count(*)::int AS effects, count(DISTINCT event)::int AS events FROM effect");
assert.deepEqual(rows, [{ effects: events, events }]);
await pool.end();

const { elapsedMs, cpuUs } = await finished.promise;
console.log(JSON.stringify({ rate: Math.round((events * 1000) / elapsedMs), cpu_us: Math.round(cpuUs / events) }));
