// Writes an outbox with pg-transactional-outbox, or passes the relayed bodies through that library's inbox.
// The test in ../../e2e/table/real_libraries.rs runs it.

import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import process from "node:process";
import pg from "pg";
import {
  DatabaseSetup,
  getDefaultLogger,
  getInboxPollingListenerSettings,
  getOutboxPollingListenerSettings,
  initializeMessageStorage,
  initializePollingMessageListener,
} from "pg-transactional-outbox";

/** @import { OutboxOrInbox, PollingListenerSettings, TransactionalMessage } from "pg-transactional-outbox" */

const logger = getDefaultLogger();
logger.level = "warn"; // it prints to stdout, so any warning fails the test
const connection = { connectionString: process.env.DATABASE_URL };
const client = new pg.Client(connection);

/**
 * Creates the table for a polling listener, and returns the function that stores a message in it.
 * @param {OutboxOrInbox} outboxOrInbox
 * @param {PollingListenerSettings} settings
 */
async function createStorage(outboxOrInbox, settings) {
  const setup = {
    outboxOrInbox,
    database: client.database ?? "",
    listenerRole: client.user ?? "",
    schema: settings.dbSchema,
    table: settings.dbTable,
    nextMessagesName: settings.nextMessagesFunctionName,
  };
  await client.query(DatabaseSetup.dropAndCreateTable(setup));
  await client.query(DatabaseSetup.createPollingFunction(setup));
  await client.query(DatabaseSetup.setupPollingIndexes(setup));
  return initializeMessageStorage({ outboxOrInbox, settings }, logger);
}

/** @param {TransactionalMessage} message */
function report({ id, aggregateType, aggregateId, messageType, segment, payload, metadata }) {
  const line = { id, aggregateType, aggregateId, messageType, payload, segment, metadata: metadata ?? null };
  process.stdout.write(`${JSON.stringify(line)}\n`);
}

async function write() {
  const store = await createStorage("outbox", getOutboxPollingListenerSettings({}));
  const order = { aggregateType: "order", aggregateId: "42", segment: "42" };
  await client.query("BEGIN");
  await store({ ...order, id: randomUUID(), messageType: "rolled_back", payload: {} }, client);
  await client.query("ROLLBACK");

  const payload = { customer: 'Zoë "Z"', total: 10 };
  const messages = [
    { ...order, id: randomUUID(), messageType: "order_placed", payload, metadata: { tenant: { id: 7 } } },
    { ...order, id: randomUUID(), messageType: "order_paid", payload: {} },
  ];
  await client.query("BEGIN");
  for (const message of messages) await store(message, client);
  await client.query("COMMIT");
  messages.forEach(report);
}

async function read() {
  const settings = getInboxPollingListenerSettings({});
  const store = await createStorage("inbox", settings);
  for (const body of readFileSync("bodies.jsonl", "utf8").split("\n")) await store(JSON.parse(body), client);
  const config = { settings, dbListenerConfig: connection };
  initializePollingMessageListener({ ...config, outboxOrInbox: "inbox" }, { handle: async (m) => report(m) }, logger);
}

const mode = { write, read }[process.argv[2]];
if (!mode) throw new Error("usage: node program.js write | read");
await client.connect();
await mode();
await client.end();
