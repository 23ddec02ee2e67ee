// An order service: POST /orders places an order, and a consumer adds up what each customer has spent.
//
// Kill it at any instant and start it again: no order is lost, and none is placed or billed twice.
import { createHash } from "node:crypto";
import { createServer, type IncomingMessage } from "node:http";
import { buffer } from "node:stream/consumers";
import pg from "pg";
import { consume } from "./webhook.ts";

const { DATABASE_URL = "postgres://localhost/shop", PORT = "8080" } = process.env;

const TABLES = `
CREATE TABLE IF NOT EXISTS orders (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer varchar(200) NOT NULL, total bigint NOT NULL);
CREATE TABLE IF NOT EXISTS spent (customer varchar(200) PRIMARY KEY, total numeric NOT NULL);`;

type Order = { customer: string; total: number };
type Answer = { status: number; body?: string };

const pool = new pg.Pool({ connectionString: DATABASE_URL });
pool.on("error", (error) => console.error("an idle connection broke:", error.message)); // without this it ends the process
pool.on("connect", (db) => db.on("error", () => {})); // so would one in use, whose query fails with the same error

/** Commits what `work` did, or nothing of it where it throws. */
async function transaction<T>(work: (db: pg.PoolClient) => Promise<T>): Promise<T> {
  const db = await pool.connect();
  try {
    await db.query("BEGIN");
    const result = await work(db);
    await db.query("COMMIT");
    db.release();
    return result;
  } catch (error) {
    db.release(true); // its connection is closed, which rolls back whatever state it is in
    throw error;
  }
}

/** Places the order once, however often the request comes. Each time the answer is the same. */
async function placeOrder(request: IncomingMessage): Promise<Answer> {
  const body = await buffer(request);
  const order = parse(body);
  if (!order) return { status: 400 };
  const key = request.headers["idempotency-key"];
  const hash = createHash("sha256").update(body).digest("hex");

  return transaction(async (db) => {
    const begin = "SELECT response::text FROM postbox.begin_request('order.place', $1, $2)";
    const { response } = (await db.query(begin, [key, hash])).rows[0];
    if (response !== null) return { status: 201, body: response }; // the answer that it had
    const insert = "INSERT INTO orders (customer, total) VALUES ($1, $2) RETURNING id";
    const { id } = (await db.query(insert, [order.customer, order.total])).rows[0];
    await db.query("SELECT postbox.audit('order', $1, 'placed', $2)", [id, order]);
    await db.query("SELECT postbox.publish('order', $1, 'order.placed', $2)", [id, order]);
    const answer = JSON.stringify({ order: id });
    await db.query("SELECT postbox.finish_request('order.place', $1, $2)", [key, answer]);
    return { status: 201, body: answer };
  });
}

function parse(body: Buffer): Order | undefined {
  try {
    const { customer, total } = JSON.parse(body.toString());
    if (typeof customer === "string" && Number.isSafeInteger(total)) return { customer, total };
  } catch {}
}

/** Adds the order to what its customer has spent. An event can come again: only the first time it is accepted. */
async function bill(headers: Record<string, string>, payload: string) {
  if (!headers.event_type) throw new Error("no event_type"); // it may be an order
  if (headers.event_type !== "order.placed") return; // all that happens to orders comes here
  const add = `INSERT INTO spent SELECT * FROM json_to_record($1) AS o (customer text, total bigint)
    WHERE (SELECT postbox.accept('billing', $2))
    ON CONFLICT (customer) DO UPDATE SET total = spent.total + excluded.total`;
  await pool.query(add, [payload, headers.event_id]); // one statement is a transaction
}

/** What the database says of a request that it refuses. Any other error may be over soon: 503, and the client tries again. */
const REFUSED: Record<string, number> = {
  "55P03": 409, // the first request with this key is still being worked on
  PB006: 422, // the key was used for another body
  PB007: 400, // no key, or too long a one
};

function refusal(error: unknown): Answer {
  console.error(error);
  const { code = "" } = error as pg.DatabaseError;
  return { status: code.startsWith("22") ? 400 : (REFUSED[code] ?? 503) }; // 22: data that no table takes
}

await pool.query(TABLES);
const server = createServer(async (request, response) => {
  const isOrder = request.method === "POST" && request.url === "/orders";
  const { status, body } = isOrder ? await placeOrder(request).catch(refusal) : { status: 404 };
  response.writeHead(status, { "Content-Type": "application/json" }).end(body);
});
server.listen(Number(PORT), "127.0.0.1", () => console.error(`listening on 127.0.0.1:${PORT}`));
await consume(bill);
