import { billing } from "./billing.js";
import { db } from "./db.js";

await billing.run();
await db.$client.end();
