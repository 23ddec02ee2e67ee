// Servers and requests for the tests of idempotent routes.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import type { TestContext } from "node:test";
import type express from "express";
import type { FastifyInstance } from "fastify";
import type { ClientBase } from "pg";
import { committed, event, postbox } from "./support.mjs";

export const options = { operation: "test", onError: (): void => undefined };

export type Post = (path: string, key: string, init?: RequestInit) => Promise<Response>;

export async function listen(t: TestContext, app: express.Express | FastifyInstance): Promise<Post> {
  const server = typeof app === "function" ? app.set("env", "test").listen(0, "127.0.0.1") : app.server;
  await (typeof app === "function" ? once(server, "listening") : app.listen({ host: "127.0.0.1", port: 0 }));
  t.after(() => {
    server.close().closeAllConnections();
  });
  const origin = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  return (path, key, init) => {
    const headers = { "Idempotency-Key": key, "Content-Type": "application/json" };
    return fetch(origin + path, { method: "POST", body: "{}", headers, signal: AbortSignal.timeout(60_000), ...init });
  };
}

/** Publishes an event whose aggregate is the request's key. */
export function place(tx: ClientBase, request: { headers: Record<string, unknown> }): Promise<string> {
  return postbox.publish(tx, event({ aggregateId: String(request.headers["idempotency-key"]) }));
}

/** Sends a request twice, and checks that it has one effect and one answer. */
export async function twice(post: Post, path: string, status: number, text: string): Promise<[Response, Response]> {
  const key = randomUUID();
  const responses: [Response, Response] = [await post(path, key), await post(path, key)];
  for (const response of responses) assert.deepEqual([response.status, await response.text()], [status, text], path);
  assert.equal(await committed(key), 1, path);
  return responses;
}

export async function rolledBack(post: Post, path: string, status: number, init?: RequestInit): Promise<void> {
  const key = randomUUID();
  const response = await post(path, key, init);
  assert.deepEqual([response.status, response.headers.get("location"), await committed(key)], [status, null, 0], path);
  assert.doesNotMatch(await response.text(), /placed/);
}
