// Which leases a worker gives up at a pause. A test on a database cannot choose when a reply arrives.

import assert from "node:assert/strict";
import { test } from "node:test";
import type { Lease } from "../dist/queue/protocol.js";
import type * as Internal from "../dist/worker/held.js";

// The package does not export this module.
const { Held } = (await import(new URL("worker/held.js", import.meta.resolve("postbox")).href)) as typeof Internal;

const lease = (id: string): Lease => ({ id }) as Lease;

test("a pause returns the waiting leases, and wants none until it is stored", () => {
  const held = new Held(() => 2);
  held.add([lease("pausing"), lease("waiting")], held.generation, 0);
  held.start(false, 0);

  held.pauseFor(lease("pausing"));
  assert.equal(held.start(false, 0), undefined);
  assert.deepEqual({ ...held.ages(0) }, { pausing: 0 });
  assert.equal(held.dropWaiting(false, 0), true);
  assert.equal(held.dropWaiting(false, 0), false);
  assert.equal(held.wanted(0), 0);

  held.finish(lease("pausing"), "recorded", 0);
  assert.notEqual(held.wanted(0), 0);
});

test("the leases of a call that began before a pause go back, even after the pause is stored", () => {
  const held = new Held(() => 2);
  held.add([lease("pausing")], held.generation, 0);
  held.start(false, 0);

  const { generation } = held;
  held.pauseFor(lease("pausing"));
  held.finish(lease("pausing"), "recorded", 0);
  held.add([lease("late")], generation, 0);

  assert.deepEqual({ ...held.ages(0) }, {});
  assert.equal(held.dropWaiting(false, 0), true);

  held.add([lease("fresh")], held.generation, 0);
  assert.equal(held.start(false, 0)?.id, "fresh");
});
