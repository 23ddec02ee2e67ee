import { Pool } from "pg";
import { defineEvent } from "postbox";
import { createPostbox } from "postbox/pg";
import { z } from "zod";

export const pool = new Pool({ connectionString: process.env.DATABASE_URL });
export const postbox = createPostbox(pool);
export const OrderPlaced = defineEvent({
  eventType: "order.placed",
  aggregateType: "order",
  aggregateId: (order) => order.id,
  schema: z.object({ id: z.bigint(), total: z.bigint() }),
});
