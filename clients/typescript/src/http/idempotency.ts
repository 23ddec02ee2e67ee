// Idempotent requests for any framework on Node's HTTP server. The statuses, the request hash and the stored response
// are those of the Rust crate's middleware, so that a service can change its language and keep its receipts.

import { createHash } from "node:crypto";
import { type IncomingMessage, type ServerResponse, STATUS_CODES } from "node:http";
import { isStorable } from "../core/ids.js";
import { describe, isConflict, sqlstate } from "../sql/failure.js";
import type { PostgresStore, RequestKey } from "../sql/postgres.js";
import { BODY_BYTES_MAX, Capture, replaceHeaders } from "./capture.js";

/** Printable ASCII, up to the limit of the SQL function `begin_request`. */
const KEY = /^[\t -~]{1,1000}$/;
/** How often to retry after a serialization conflict with a concurrent request for the same key. */
const CONFLICT_RETRIES_MAX = 10;
/** A session cookie must not be replayed to whoever sends the retry. The others describe one transmission. */
const HEADERS_NOT_STORED = new Set(["set-cookie", "content-length", "transfer-encoding", "connection"]);

/** The settings of one idempotent route. */
export interface IdempotencyOptions<Request> {
  /** Keys are scoped to this name, such as `order.place`. */
  operation: string;
  /** Scopes keys to the authenticated client, so that no client gets another's response. */
  tenant?: ((request: Request) => string) | undefined;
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

interface Answer {
  status: number;
  headers: [string, string][];
  body: Buffer;
}

/** Rolls the transaction back. */
class Refusal extends Error {
  /** Without an answer, the handler's own response is sent. */
  constructor(readonly answer?: Answer) {
    super("the request is rolled back");
  }
}

export function checkOptions({ operation, patienceMs = 1 }: IdempotencyOptions<never>): void {
  if (!operation || !isStorable(operation)) throw new TypeError("an idempotent route needs an operation");
  // PostgreSQL takes a timeout of 0 to mean none.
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
  const { message, response } = exchange;
  const tenant = options.tenant ? options.tenant(exchange.request) : "";
  // All clients whose tenant is `undefined` would share their responses.
  if (!isStorable(tenant)) throw new TypeError("the tenant of an idempotent request must be a string");
  const key: RequestKey = { operation: options.operation, tenant, key: keyOf(message) };
  const hash = createHash("sha256")
    .update(`${message.method ?? ""} ${exchange.url}\n`)
    .update(exchange.body);
  const digest = hash.digest("base64");

  const failed = (status: 500 | 503, error: unknown): Answer => {
    if (options.onError) options.onError(error, exchange.request);
    else exchange.log(`postbox: idempotent request ${key.operation} failed: ${describe(error)}`);
    const detail = status === 503 ? "Try again with the same Idempotency-Key." : "See the service log for details.";
    return problem(status, detail);
  };
  const state: { capture?: Capture; thrown: unknown[] } = { thrown: [] };

  /** Returns the stored response of a retry. */
  const attempt = async (tx: Tx): Promise<string | undefined> => {
    const stored = await store.beginRequest(tx, key, digest, options.patienceMs ?? 5_000);
    if (stored !== undefined) return stored;
    const capture = (state.capture = new Capture(response));
    try {
      await exchange.handle(tx, capture.settled);
    } catch (error) {
      state.thrown.push(error);
      throw new Refusal();
    }
    await capture.settled;
    const status = response.statusCode;
    if (!capture.isEnded || !(status >= 200 && status < 400)) throw new Refusal();
    if (capture.bytes > BODY_BYTES_MAX) throw new Refusal(failed(500, new Error("the response body exceeds 2 MiB")));
    const headers = capture.headers.filter(([name]) => !HEADERS_NOT_STORED.has(name));
    await store.finishRequest(tx, key, JSON.stringify({ status, headers, body: capture.body.toString("base64") }));
    return undefined;
  };

  let answer: Answer | undefined;
  try {
    for (let retries = 0; ; retries += 1) {
      try {
        const stored = await store.transaction(attempt);
        if (stored !== undefined)
          answer = replay(stored) ?? failed(500, new Error("cannot decode the stored response"));
      } catch (error) {
        if (state.thrown.length > 0) throw state.thrown[0];
        // Concurrent requests with one key conflict under SERIALIZABLE. The retry sees the stored response.
        if (!state.capture && isConflict(error) && retries < CONFLICT_RETRIES_MAX) continue;
        if (error instanceof Refusal) answer = error.answer;
        else answer = (state.capture ? undefined : keyProblem(error)) ?? failed(503, error);
      }
      break;
    }
  } catch (error) {
    state.capture?.discard();
    throw error;
  }
  if (answer) {
    state.capture?.discard();
    send(response, answer);
  } else {
    state.capture?.send();
  }
}

function keyOf(message: IncomingMessage): string {
  return String(message.headers["idempotency-key"] ?? "");
}

function keyProblem(error: unknown): Answer | undefined {
  switch (sqlstate(error)) {
    case "55P03":
      return problem(409, "A request with this Idempotency-Key is in progress. Retry later.");
    case "PB006":
      return problem(422, "This Idempotency-Key was used for another request. Reuse a key only for retries.");
    default:
      return undefined;
  }
}

function replay(json: string): Answer | undefined {
  const { status, headers, body } = (JSON.parse(json) ?? {}) as Record<string, unknown>;
  if (typeof status !== "number" || !Array.isArray(headers) || typeof body !== "string") return undefined;
  return {
    status,
    headers: [...(headers as [string, string][]), ["idempotency-replayed", "true"]],
    body: Buffer.from(body, "base64"),
  };
}

/** Problem details, as in RFC 9457. */
function problem(status: number, detail: string): Answer {
  const body = Buffer.from(JSON.stringify({ status, title: STATUS_CODES[status], detail }));
  return { status, headers: [["content-type", "application/problem+json"]], body };
}

function send(response: ServerResponse, { status, headers, body }: Answer): void {
  response.statusCode = status;
  replaceHeaders(response, headers);
  response.end(body);
}
