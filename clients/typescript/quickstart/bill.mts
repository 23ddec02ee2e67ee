import { OrderPlaced, pool, postbox } from "./shop.mjs";

const options = { declare: true, timeoutMs: 60_000, shutdownTimeoutMs: 20_000 };
const worker = postbox.worker("billing", options).on(OrderPlaced, async (tx, { data }) => {
  await tx.query("INSERT INTO invoices (order_id, total) VALUES ($1, $2)", [data.id, data.total]);
});

const stop = new AbortController();
for (const signal of ["SIGINT", "SIGTERM"]) {
  process.on(signal, () => {
    stop.abort();
  });
}

await worker.run({ signal: stop.signal });
await pool.end();
