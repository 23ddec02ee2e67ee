// Never run: `tasks lint` checks that these calls compile, and that the marked ones do not.
/* eslint-disable @typescript-eslint/no-unsafe-class-instance-assignment -- the marked calls are wrong on purpose */

import type { DataSource } from "typeorm";
import type { NodePgDatabase } from "drizzle-orm/node-postgres";
import type { Knex } from "knex";
import type { Kysely } from "kysely";
import type { ClientBase, Pool } from "pg";
import { type BatchEvent, type Consumer, defineEvent, type Message } from "postbox";
import * as drizzle from "postbox/drizzle";
import * as knex from "postbox/knex";
import * as kysely from "postbox/kysely";
import * as pg from "postbox/pg";
import * as prisma from "postbox/prisma";
import * as prisma8 from "postbox/prisma8";
import * as typeorm from "postbox/typeorm";
import { z } from "zod";
import type { PrismaClient } from "../conformance/generated/client.js";
import type { Prisma8 } from "../conformance/prisma8.mjs";

const OrderPlaced = defineEvent({
  eventType: "order.placed",
  aggregateType: "order",
  aggregateId: (order) => order.id,
  schema: z.object({ id: z.bigint(), note: z.string().default("") }),
});
const event = OrderPlaced.create({ id: 1n });

export async function events(pool: Pool, message: Message): Promise<void> {
  // @ts-expect-error The id is a bigint.
  OrderPlaced.create({ id: "1" });
  const data: { id: bigint; note: string } = await OrderPlaced.parse(message);
  const consumer = pg.createPostbox(pool).consumer("billing");
  consumer.on(OrderPlaced, (tx, { data: { note } }) => tx.query("SELECT $1", [note.length + data.note.length]));
  // @ts-expect-error The data has no such field.
  consumer.on(OrderPlaced, (tx, received) => tx.query("SELECT $1", [received.data.total]));
  // @ts-expect-error A handler must return its work, or the transaction would commit before it.
  consumer.on(OrderPlaced, (tx) => void tx.query("SELECT"));
}

const OrderPaid = defineEvent({
  eventType: "order.paid",
  aggregateType: "order",
  aggregateId: (payment) => payment.id,
  schema: z.object({ id: z.bigint(), amount: z.number() }),
});

export function lists(consumer: Consumer<ClientBase>, names: string[]): void {
  function describe(one: BatchEvent<typeof OrderPlaced | typeof OrderPaid | "cart.emptied">): string {
    if (one.eventType === "order.placed") return one.data.note;
    if (one.eventType === "order.paid") return one.data.amount.toFixed(2);

    // @ts-expect-error A type that is given as a string has no data.
    return String(one.data);
  }

  consumer.onBatch([OrderPlaced, OrderPaid, "cart.emptied"], (tx, list) => tx.query("SELECT $1", [list.map(describe)]));
  consumer.onBatchWithoutTransaction([OrderPlaced, OrderPaid], (list) => Promise.resolve(list[0]?.data.id));
  consumer.onBatch([OrderPlaced, "cart.emptied"], (tx, list) => {
    const orders = list.filter((one) => one.eventType === "order.placed");
    return tx.query("SELECT $1", [orders.map(({ data }) => data.note)]);
  });
  consumer.onBatchWithoutTransaction(names, (list) => Promise.resolve(list[0]?.payload));
  // @ts-expect-error Only one of the two types has this field.
  consumer.onBatchWithoutTransaction([OrderPlaced, OrderPaid], (list) => Promise.resolve(list[0]?.data.amount));
  // @ts-expect-error The list has no such type.
  consumer.onBatchWithoutTransaction([OrderPlaced], (list) => Promise.resolve(list[0]?.eventType === "order.paid"));
  // @ts-expect-error A handler must return its work, or the transaction would commit before it.
  consumer.onBatch([OrderPlaced], (tx) => void tx.query("SELECT"));
}

export function consumers(pool: Pool): Consumer<ClientBase> {
  const postbox = pg.createPostbox(pool);
  // @ts-expect-error There is no such option.
  postbox.consumer("billing", { timeout: 5 });
  return postbox.consumer("billing").on(OrderPlaced, (tx, { data }) => tx.query("SELECT $1", [data.note]));
}

export async function withPg(pool: Pool): Promise<void> {
  const postbox = pg.createPostbox(pool);
  await postbox.publish(await pool.connect(), event);
  // @ts-expect-error A pool is no transaction.
  await postbox.publish(pool, event);
}

export async function withPrisma(client: PrismaClient): Promise<void> {
  const postbox = prisma.createPostbox(client);
  await client.$transaction((tx) => postbox.publish(tx, event));
  postbox.consumer("billing").fallback((tx) => tx.effect.create({ data: { detail: "typed" } }));
  // @ts-expect-error The client is no transaction.
  await postbox.publish(client, event);

  const extended = client.$extends({ client: { $shop: "acme" } });
  await extended.$transaction((tx) => prisma.createPostbox(extended).publish(tx, event));
}

export async function withPrisma8(db: Prisma8, pool: Pool): Promise<void> {
  const postbox = prisma8.createPostbox(db, { pool });
  await db.transaction((tx) => postbox.publish(tx, event));
  postbox.consumer("billing").fallback((tx) => tx.orm.public.Invoice.create({ id: "typed" }));
  // @ts-expect-error The handler's transaction knows the models.
  postbox.consumer("billing").fallback((tx) => tx.orm.public.Invoice.create({ id: 1 }));
  // @ts-expect-error The client is no transaction.
  await postbox.publish(db, event);
}

export async function withDrizzle(db: NodePgDatabase & { $client: Pool }): Promise<void> {
  const postbox = drizzle.createPostbox(db);
  await db.transaction((tx) => postbox.publish(tx, event));
  // @ts-expect-error The database is no transaction.
  await postbox.publish(db, event);
}

export async function withKysely(db: Kysely<{ orders: { id: number } }>): Promise<void> {
  const postbox = kysely.createPostbox(db);
  await db.transaction().execute((tx) => postbox.publish(tx, event));
  await postbox.publish(await db.startTransaction().execute(), event);
  // @ts-expect-error The handler's transaction knows the tables.
  postbox.consumer("billing").fallback((tx) => tx.deleteFrom("absent").execute());
  // @ts-expect-error The database is no transaction.
  await postbox.publish(db, event);
}

export async function withKnex(db: Knex): Promise<void> {
  const postbox = knex.createPostbox(db);
  await db.transaction((tx) => postbox.publish(tx, event));
  // @ts-expect-error The instance is no transaction.
  await postbox.publish(db, event);
}

export async function withTypeorm(source: DataSource): Promise<void> {
  const postbox = typeorm.createPostbox(source);
  await source.transaction((manager) => postbox.publish(manager, event));
  // @ts-expect-error The data source is no transaction.
  await postbox.publish(source, event);
}
