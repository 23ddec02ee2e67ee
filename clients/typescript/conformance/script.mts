// The handlers of `script` and `call` events, whose payload lists what they do.

import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import {
  cancellationSignal,
  outsideTransaction,
  parseJson,
  PauseConsumer,
  PermanentError,
  type QueuedEvent,
  TryLater,
} from "postbox";
import type { Connected } from "./adapters.mjs";

const LATE_MS = 300;
const POLL_MS = 50;

export const tenants = new AsyncLocalStorage<string>();

export async function runScript<Tx>(db: Connected<Tx>, tx: Tx, event: QueuedEvent): Promise<void> {
  for (const command of parseJson(event.payload) as string[]) {
    const [verb = "", ...words] = command.split(" ");

    if (verb === "tenant") await switchTenant(db, tx, event, words.join(" "));
    else if (verb === "later") throw new TryLater(Number(words[0]) * 1000);
    else if (verb === "pause") throw pause(words);
    else if (verb === "describe")
      await db.effect(tx, event.eventId, `${event.publishedAt.getTime()} ${event.isBackfill}`);
    else if (verb === "publish") await forward(db, tx, words.join(" "));
    else if (verb === "elsewhere") await forwardElsewhere(db, words.join(" "));
    else if (verb !== "first") await runCommand(db, tx, verb, async (handle) => await db.sql(handle, words.join(" ")));
    else if (event.attempts > 0) return;
  }
}

export async function runCall(event: QueuedEvent): Promise<void> {
  console.error(`call ${event.eventId};`);
  await runCallScript(event);
}

export async function runCallScript(event: QueuedEvent): Promise<void> {
  for (const command of parseJson(event.payload) as string[]) {
    const [verb = "", ...words] = command.split(" ");

    if (verb === "until") await untilExists(words.join(" "));
    else if (verb === "pause") throw pause(words);
    else if (verb !== "first") await misbehave(verb);
    else if (event.attempts > 0) return;
  }
}

function pause([seconds]: string[]): Error {
  return new PauseConsumer(Number(seconds) * 1000, "it is down");
}

async function forward<Tx>({ postbox }: Connected<Tx>, tx: Tx, aggregateId: string): Promise<void> {
  const aggregateSeq = await postbox.nextSeq(tx, "script", aggregateId);
  await postbox.publish(tx, { aggregateType: "script", aggregateId, eventType: "forwarded", aggregateSeq });
}

function forwardElsewhere<Tx>(db: Connected<Tx>, aggregateId: string): Promise<void> {
  return outsideTransaction(() => db.transaction((separate) => forward(db, separate, aggregateId)));
}

/** Sets the tenant before the handler's first wait, when `enterWith` also changes the context of the handler's caller. */
function switchTenant<Tx>(db: Connected<Tx>, tx: Tx, event: QueuedEvent, tenant: string): Promise<unknown> {
  const seen = tenants.getStore() ?? "none";
  tenants.enterWith(tenant);
  return db.effect(tx, event.eventId, seen);
}

async function untilExists(path: string): Promise<void> {
  while (!existsSync(path)) await delay(POLL_MS);
}

async function runCommand<Tx>(
  db: Connected<Tx>,
  tx: Tx,
  verb: string,
  run: (tx: Tx) => Promise<unknown>,
): Promise<unknown> {
  switch (verb) {
    case "sql":
      return run(tx);
    case "swallow":
      return run(tx).catch(() => undefined);
    case "commit":
      return db.commit?.(tx) ?? db.sql(tx, "COMMIT");
    case "rollback":
      return db.rollback?.(tx) ?? db.sql(tx, "ROLLBACK");
    case "nest":
      return nest(db, tx, run);
    case "undo":
      return nest(db, tx, (nested) => run(nested).then(() => Promise.reject(new Error("undo")))).catch(() => undefined);
    case "serializable":
      return (
        db.serializable?.(tx, run) ?? db.sql(tx, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE").then(() => run(tx))
      );
    case "late":
      void delay(LATE_MS).then(async () => {
        await run(tx).catch(() => undefined);
        console.error("late work ended");
      });
      return undefined;
    default:
      return misbehave(verb);
  }
}

async function misbehave(verb: string): Promise<never> {
  switch (verb) {
    case "hang":
      return new Promise(() => undefined);
    case "wait":
      if (!cancellationSignal().aborted) await once(cancellationSignal(), "abort");
      console.error("handler cancelled");
      throw new Error("it was cancelled");
    case "exit":
      return process.exit(0);
    case "fail":
      throw new Error("it failed");
    case "permanent":
      throw new PermanentError("it failed");
    default:
      throw new Error(`there is no command ${verb}`);
  }
}

async function nest<Tx>(db: Connected<Tx>, tx: Tx, work: (tx: Tx) => Promise<unknown>): Promise<unknown> {
  if (db.nest) return db.nest(tx, work);

  await db.sql(tx, "SAVEPOINT nested");
  try {
    await work(tx);
  } catch (error) {
    await db.sql(tx, "ROLLBACK TO SAVEPOINT nested");
    throw error;
  }
  return db.sql(tx, "RELEASE SAVEPOINT nested");
}
