// Stops a process's consumers on SIGTERM and SIGINT. In Node.js, a listener keeps a signal from ending the process, so
// this module sends the signal again if nothing else has heard it and the process does not exit by itself.

import { setImmediate } from "node:timers/promises";

const SIGNALS = ["SIGTERM", "SIGINT"] as const;
/** After its consumers have stopped, a program has this long to close its pool and exit by itself. */
const EXIT_MS_MAX = 5_000;
/** A supervisor may forward a signal that the whole process group has got. Such a copy is no second request. */
const COPY_MS_MAX = 1_000;

const runs = new Set<AbortController>();
/** The signal that would have ended the process if no consumer had listened. */
let delayed: { signal: NodeJS.Signals; receivedAt: number } | undefined;
let exitTimer: NodeJS.Timeout | undefined;

/** Calls `run` with an `AbortSignal` that aborts on SIGTERM and SIGINT. */
export async function runUntilSignal<T>(run: (signal: AbortSignal) => Promise<T>): Promise<T | undefined> {
  // The program is ending, so no run begins. Yielding lets the timer fire even if the caller tries again in a loop.
  if (delayed) return setImmediate(undefined);

  const stop = new AbortController();
  runs.add(stop);
  listen();

  try {
    return await run(stop.signal);
  } finally {
    runs.delete(stop);
    if (runs.size === 0) afterLastRun();
  }
}

/** The listener comes first, because a listener that was added with `once` can no longer be counted after its call. */
function listen(): void {
  stopListening();
  for (const signal of SIGNALS) process.prependListener(signal, onSignal);
}

function stopListening(): void {
  for (const signal of SIGNALS) process.off(signal, onSignal);
}

function onSignal(signal: NodeJS.Signals): void {
  const hasOtherListener = process.listenerCount(signal) > 1;
  const now = performance.now();

  if (hasOtherListener) {
    // Some listeners end the process only if they are alone, and others by sending the signal again.
    process.off(signal, onSignal);
  } else if (!delayed) {
    delayed = { signal, receivedAt: now };
  } else if (now - delayed.receivedAt > COPY_MS_MAX) {
    sendAgain(signal);
  }

  for (const stop of runs) stop.abort();
}

function afterLastRun(): void {
  if (delayed) exitTimer = setTimeout(sendAgain, EXIT_MS_MAX, delayed.signal).unref();
  else stopListening();
}

function sendAgain(signal: NodeJS.Signals): void {
  clearTimeout(exitTimer);
  delayed = undefined;

  stopListening();
  process.kill(process.pid, signal);
}
