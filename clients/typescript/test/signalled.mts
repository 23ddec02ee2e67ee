// The programs that signals.test.mts starts and signals: `signalled.mjs KIND URL CONSUMER..`. They print their steps.

import { once } from "node:events";
import { isMainThread, Worker } from "node:worker_threads";
import { Pool } from "pg";
import { createPostbox } from "postbox/pg";

const [kind, connectionString, ...names] = process.argv.slice(2);
const pool = new Pool({ connectionString });
const postbox = createPostbox(pool);

/** Each handler runs until the test closes standard input. */
async function consume(signal?: AbortSignal): Promise<void> {
  const released = isMainThread ? once(process.stdin.resume(), "end") : undefined;
  const consumers = names.map((name) =>
    postbox.consumer(name).on("order.placed", 1, async () => {
      console.log(`handling ${name}`);
      await released;
    }),
  );

  await Promise.all(consumers.map((consumer) => consumer.run({ signal })));
  await pool.end();
  console.log("went on");
}

async function listen(): Promise<{ close(): unknown }> {
  const { default: express } = await import("express");
  return express().listen(0, "127.0.0.1");
}

const PROGRAMS: Record<string, () => Promise<unknown>> = {
  plain: () => consume(),

  async server() {
    await listen();
    await consume();
  },

  async "own listener"() {
    const server = await listen();
    process.once("SIGTERM", () => {
      console.log("heard");
      server.close();
    });
    await consume();
  },

  /** NestJS runs its hooks, removes its listener, and sends the signal again. */
  async framework() {
    async function shutDown(): Promise<void> {
      console.log("heard");
      await consuming;
      process.off("SIGTERM", listener);
      process.kill(process.pid, "SIGTERM");
    }
    const listener = (): void => void shutDown();

    await listen();
    const consuming = consume();
    process.on("SIGTERM", listener);
  },

  /** The package signal-exit ends the process only if no other listener exists. */
  async "polite listener"() {
    process.on("SIGTERM", () => {
      if (process.listenerCount("SIGTERM") === 1) process.exit(3);
    });
    await listen();
    await consume();
  },

  "with its own abort signal": () => consume(new AbortController().signal),

  "in a thread": () =>
    isMainThread ? once(new Worker(new URL(import.meta.url), { argv: process.argv.slice(2) }), "exit") : consume(),
};

await PROGRAMS[kind ?? ""]?.();
