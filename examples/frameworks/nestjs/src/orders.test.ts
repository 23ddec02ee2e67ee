import assert from "node:assert/strict";
import { after, test } from "node:test";
import { published, TestRelay } from "postbox/testing";
import { createPostbox } from "postbox/typeorm";
import type { EntityManager } from "typeorm";
import { BillingService } from "./billing.service.js";
import dataSource from "./data-source.js";
import { Invoice } from "./entities.js";
import { OrderPlaced, OrdersService } from "./orders.service.js";

await dataSource.initialize();
after(() => dataSource.destroy());

const postbox = createPostbox(dataSource);

/** Runs a test in a transaction, and rolls it back. */
async function rolledBack(work: (tx: EntityManager) => Promise<void>): Promise<void> {
  const runner = dataSource.createQueryRunner();
  await runner.startTransaction();

  try {
    await work(runner.manager);
  } finally {
    await runner.rollbackTransaction();
    await runner.release();
  }
}

test("placing an order publishes an event", () =>
  rolledBack(async (tx) => {
    const id = await new OrdersService(tx, postbox).place("ann", 10);

    const events = await published(postbox, tx);
    assert.deepEqual(await Promise.all(events.map(OrderPlaced.parse)), [{ id, customer: "ann", total: 10 }]);
  }));

test("a placed order is billed", () =>
  rolledBack(async (tx) => {
    const { consumer } = new BillingService(postbox);
    const relay = await TestRelay.start([consumer], tx);
    const orderId = await new OrdersService(tx, postbox).place("ann", 10);
    await relay.drain();

    assert.equal(await tx.countBy(Invoice, { orderId, total: 10 }), 1);
  }));
