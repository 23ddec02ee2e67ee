// Waits for a fact, with a deadline.

import assert from "node:assert/strict";
import { setTimeout as delay } from "node:timers/promises";

/** Long enough for a busy machine. */
const WAIT_MS_MAX = 60_000;

export async function until(fact: string, isTrue: () => boolean | Promise<boolean>): Promise<void> {
  const deadline = performance.now() + WAIT_MS_MAX;

  while (!(await isTrue())) {
    assert.ok(performance.now() < deadline, `timed out waiting until ${fact}`);
    await delay(10);
  }
}
