// Idempotent requests for any framework on Node's HTTP server. The statuses, the request hash and the stored response
// are those of the Rust crate's middleware, so that a service can change its language and keep its receipts.

import { createHash } from "node:crypto";
import type { IncomingMessage, ServerResponse } from "node:http";
import { isStorable } from "../core/ids.js";
import { describeWithStack } from "../sql/failure.js";
import type { PostgresStore, RequestKey } from "../sql/postgres.js";
import { type Answer, problem, send } from "./answer.js";
import { callerOf } from "./caller.js";
import { BODY_BYTES_MAX } from "./capture.js";
import { RequestTransaction } from "./transaction.js";

/** Printable ASCII, up to the limit of the SQL function `begin_request`. */
const KEY = /^[\t -~]{1,1000}$/;

/** The settings of one idempotent route. */
export interface IdempotencyOptions<Request> {
  /** Keys are scoped to this name, such as `order.place`. */
  operation: string;
  /**
   * Returns the authenticated client's id, so that each client has its own keys. If a request has no tenant, only a retry
   * with the same headers gets its response.
   */
  tenant?: ((request: Request) => string | null | undefined) | undefined;
  /** How long a retry waits for the original request before it gets a 409. The default is 5,000. */
  patienceMs?: number | undefined;
  /** Gets the cause of a 500 or 503 that the middleware sends. The default writes a line to the log. */
  onError?: ((error: unknown, request: Request) => void) | undefined;
}

/** One request, as a framework presents it. */
export interface Exchange<Tx, Request> {
  request: Request;
  message: IncomingMessage;
  response: ServerResponse;
  /** The path and the query, before any router has shortened them. */
  url: string;
  body: Buffer;
  /** Runs the user's handler. `responded` resolves once the response is written, though not sent. */
  handle(tx: Tx, responded: Promise<void>): unknown;
  log(line: string): void;
}

export function checkOptions(options: IdempotencyOptions<never>): void {
  const { operation, patienceMs = 1 } = options;
  if (!operation || !isStorable(operation)) throw new TypeError("an idempotent route needs an operation");
  if (!(patienceMs >= 1 && patienceMs < 2 ** 31)) {
    throw new RangeError(`patienceMs is ${patienceMs}, but must be from 1 to 2147483647`);
  }
}

/** Answers a request that lacks a key or is too large, and returns whether it did. */
export function refuseEarly(message: IncomingMessage, response: ServerResponse, body: Buffer): boolean {
  if (!KEY.test(keyOf(message))) {
    const detail =
      "This request needs an Idempotency-Key header of 1 to 1,000 bytes. " +
      "Use a new key for each request and the same key for its retries.";
    send(response, problem(400, detail));
  } else if (body.length > BODY_BYTES_MAX) {
    send(response, problem(413, "The request body exceeds 2 MiB."));
  } else {
    return false;
  }
  return true;
}

/** Answers the request. If the handler throws, this rolls back, sends nothing, and throws the same error. */
export async function respondOnce<Tx, Request>(
  store: PostgresStore<Tx>,
  options: IdempotencyOptions<Request>,
  exchange: Exchange<Tx, Request>,
): Promise<void> {
  const { message } = exchange;
  const caller = callerOf(options, exchange, keyOf(message));
  const key: RequestKey = { operation: options.operation, tenant: caller.tenant, key: keyOf(message) };
  const hash = createHash("sha256")
    .update(`${message.method ?? ""} ${exchange.url}\n`)
    .update(exchange.body);
  const digest = hash.digest("base64");

  const failed = (status: 500 | 503, error: unknown): Answer => {
    if (options.onError) options.onError(error, exchange.request);
    else exchange.log(`postbox: idempotent request ${key.operation} failed: ${describeWithStack(error)}`);
    const detail = status === 503 ? "Try again with the same Idempotency-Key." : "See the service log for details.";
    return problem(status, detail);
  };

  await new RequestTransaction(store, exchange, key, caller, failed).run(digest, options.patienceMs ?? 5_000);
}

function keyOf(message: IncomingMessage): string {
  return String(message.headers["idempotency-key"] ?? "");
}
