import { integer, pgTable, serial, text } from "drizzle-orm/pg-core";

export const orders = pgTable("orders", {
  id: serial().primaryKey(),
  customer: text().notNull(),
  total: integer().notNull(),
});

export const invoices = pgTable("invoices", {
  orderId: integer("order_id").primaryKey(),
  total: integer().notNull(),
});
