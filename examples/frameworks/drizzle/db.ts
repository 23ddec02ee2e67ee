import { drizzle } from "drizzle-orm/node-postgres";
import { Pool } from "pg";
import { createPostbox } from "postbox/drizzle";

export const db = drizzle(new Pool({ connectionString: process.env.DATABASE_URL, connectionTimeoutMillis: 10_000 }));
export const postbox = createPostbox(db);
