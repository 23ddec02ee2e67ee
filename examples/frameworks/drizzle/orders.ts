import { sql } from "drizzle-orm";
import type { NodePgDatabase } from "drizzle-orm/node-postgres";
import { orders } from "./schema.js";

export function placeOrder(db: NodePgDatabase, customer: string, total: number): Promise<number> {
  return db.transaction(async (tx) => {
    const [{ id }] = await tx.insert(orders).values({ customer, total }).returning();
    const payload = JSON.stringify({ customer, total });
    await tx.execute(sql`SELECT postbox.publish('order', ${id}, 'order.placed', ${payload})`);
    return id;
  });
}
