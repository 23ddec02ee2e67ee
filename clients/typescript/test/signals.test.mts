// A consumer stops on SIGTERM and SIGINT, and never keeps a signal from the rest of its program.

import assert from "node:assert/strict";
import { type ChildProcess, spawn } from "node:child_process";
import type { TestContext } from "node:test";
import { fileURLToPath } from "node:url";
import { consumerWithEvent, outcome } from "./queue.mjs";
import { postbox, postgresTest as test, url } from "./support.mjs";
import { until } from "./until.mjs";

const PROGRAM = fileURLToPath(new URL("signalled.mjs", import.meta.url));

interface Started {
  child: ChildProcess;
  /** Waits for the program's end. `steps` is what it has printed since its handlers began. */
  ended: () => Promise<{ status: number | string | null; steps: string[]; outcomes: string[] }>;
}

/** Starts a program of signalled.mts, and waits until each of its consumers is inside a handler. */
async function start(t: TestContext, kind: string, consumers = 1): Promise<Started> {
  const names = await Promise.all(Array.from({ length: consumers }, consumerWithEvent));

  const child = spawn(process.execPath, [PROGRAM, kind, url, ...names], { stdio: ["pipe", "pipe", "inherit"] });
  t.after(() => child.kill("SIGKILL"));

  let printed = "";
  let isClosed = false;
  child.stdout.on("data", (chunk: Buffer) => (printed += chunk.toString()));
  child.on("close", () => (isClosed = true));
  await until("the handlers run", () => names.every((name) => printed.includes(name)));

  return {
    child,
    async ended() {
      await until("the program has ended", () => isClosed);

      const steps = printed.trim().split("\n").slice(consumers);
      return { status: child.exitCode ?? child.signalCode, steps, outcomes: await Promise.all(names.map(outcome)) };
    },
  };
}

/** Sends the signal, and then lets the handlers finish. */
function stop({ child, ended }: Started, signal: NodeJS.Signals): ReturnType<Started["ended"]> {
  child.kill(signal);
  child.stdin?.end();
  return ended();
}

for (const signal of ["SIGTERM", "SIGINT"] as const) {
  test(`on ${signal}, two consumers finish their handlers, and the program goes on and exits with 0`, async (t) => {
    const end = await stop(await start(t, "plain", 2), signal);
    assert.deepEqual(end, { status: 0, steps: ["went on"], outcomes: ["applied", "applied"] });
  });
}

test("an Express server without a listener still ends by the signal, after the handler has finished", async (t) => {
  const end = await stop(await start(t, "server"), "SIGTERM");
  assert.deepEqual(end, { status: "SIGTERM", steps: ["went on"], outcomes: ["applied"] });
});

test("a program's own listener hears the signal once, and decides how the program ends", async (t) => {
  const end = await stop(await start(t, "own listener"), "SIGTERM");
  assert.deepEqual(end, { status: 0, steps: ["heard", "went on"], outcomes: ["applied"] });
});

test("a framework that sends the signal again ends the program", async (t) => {
  const end = await stop(await start(t, "framework"), "SIGTERM");
  assert.deepEqual(end, { status: "SIGTERM", steps: ["heard", "went on"], outcomes: ["applied"] });
});

test("a listener that acts only if it is alone ends the program", async (t) => {
  assert.equal((await stop(await start(t, "polite listener"), "SIGTERM")).status, 3);
});

test("a repeated signal ends the program without waiting for its handler", async (t) => {
  const { child, ended } = await start(t, "plain");
  await until("a signal ends the program", () => !child.kill("SIGINT"));

  const { status, steps } = await ended();
  assert.deepEqual({ status, steps }, { status: "SIGINT", steps: [] });
});

for (const kind of ["with its own abort signal", "in a thread"]) {
  test(`a consumer ${kind} leaves the process's signals alone`, async (t) => {
    const { child, ended } = await start(t, kind);
    child.kill("SIGTERM");

    const { status, steps } = await ended();
    assert.deepEqual({ status, steps }, { status: "SIGTERM", steps: [] });
  });
}

test("a consumer that has ended leaves no listener behind", async () => {
  const listeners = (): unknown[] => [process.listeners("SIGTERM"), process.listeners("SIGINT")];
  const before = listeners();
  const consumer = postbox.consumer(await consumerWithEvent());

  await assert.rejects(consumer.run(), /no handler/);
  await consumer.fallback(() => Promise.resolve()).runUntilEmpty();
  assert.deepEqual(listeners(), before);
});
