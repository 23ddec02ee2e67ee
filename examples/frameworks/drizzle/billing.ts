import { postbox } from "./db.js";
import { OrderPlaced } from "./orders.js";
import { invoices } from "./schema.js";

export const billing = postbox.consumer("billing").on(OrderPlaced, async (tx, { data }) => {
  await tx.insert(invoices).values({ orderId: data.id, total: data.total });
});
