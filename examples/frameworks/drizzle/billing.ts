import { postbox } from "./db.js";
import { OrderPlaced } from "./orders.js";
import { invoices } from "./schema.js";

export const worker = postbox.worker("billing", { declare: true }).on(OrderPlaced, async (tx, { data }) => {
  await tx.insert(invoices).values({ orderId: data.id, total: data.total });
});
