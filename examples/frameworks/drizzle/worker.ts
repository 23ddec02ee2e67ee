import { worker } from "./billing.js";
import { db } from "./db.js";

const stop = new AbortController();
process.once("SIGINT", () => stop.abort()).once("SIGTERM", () => stop.abort());
await worker.run({ signal: stop.signal });
await db.$client.end();
