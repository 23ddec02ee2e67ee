import { postbox } from "./db.js";
import { OrderPlaced } from "./orders.js";
import { invoices } from "./schema.js";

const options = { declare: true, shutdownTimeoutMs: 20_000 };

export const worker = postbox.worker("billing", options).on(OrderPlaced, async (tx, { data }) => {
  await tx.insert(invoices).values({ orderId: data.id, total: data.total });
});
