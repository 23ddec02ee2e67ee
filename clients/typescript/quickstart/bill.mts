import { OrderPlaced, postbox } from "./shop.mjs";

const worker = postbox.worker("billing", { timeoutMs: 60_000 }).on(OrderPlaced, async (tx, { data }) => {
  await tx.query("INSERT INTO invoices (order_id, total) VALUES ($1, $2)", [data.id, data.total]);
});
await worker.run();
