// Idempotent routes inside each framework's usual stack of middleware, in both orders.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { readFileSync } from "node:fs";
import { type IncomingHttpHeaders, type IncomingMessage, request as httpRequest } from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";
import compress from "@fastify/compress";
import compression from "compression";
import timeout from "connect-timeout";
import express, { type RequestHandler } from "express";
import fastify, { type FastifyReply, type FastifyRequest } from "fastify";
import { NotInTransactionError } from "postbox";
import * as forExpress from "postbox/express";
import * as forFastify from "postbox/fastify";
import { listen, options, place, type Post, rolledBack } from "./http.mjs";
import { committed, pool, postbox, postgresTest as test, SHARED } from "./support.mjs";

const users = new WeakMap<object, string>();
const scoped = { ...options, tenant: (request: object): string => String(users.get(request)) };

/** Each check returns the status with which it refuses a request. */
const CHECKS: ((request: { headers: IncomingHttpHeaders }) => number | undefined)[] = [
  (request) => (request.headers.authorization ? void users.set(request, request.headers.authorization) : 401),
  (request) => (request.headers["csrf-token"] === "valid" ? undefined : 403),
];

const expressChecks = CHECKS.map((check): RequestHandler => (request, response, next) => {
  const status = check(request);
  if (status) response.sendStatus(status);
  else next();
});

const expressRoute = forExpress.idempotent(postbox, scoped, async (tx, request, response) => {
  await place(tx, request);
  response.status(201).json({ user: users.get(request), ...(request.body as object) });
});

const fastifyRoute = forFastify.idempotent(postbox, scoped, async (tx, request, reply) => {
  await place(tx, request);
  return reply.code(201).send({ user: users.get(request), ...(request.body as object) });
});

async function checkStack(post: Post, type: string, bodyOf: (amount: string) => string): Promise<void> {
  const key = randomUUID();
  const usual = { "idempotency-key": key, "content-type": type, authorization: "ann", "csrf-token": "valid" };
  const send = (headers: object, amount = "10"): Promise<Response> =>
    post("/", key, { headers: { ...usual, ...headers }, body: bodyOf(amount) });

  for (const coding of ["gzip", "gzip", "identity"]) {
    const response = await send({ "accept-encoding": coding });
    assert.equal(response.headers.get("content-encoding") ?? "identity", coding);
    assert.deepEqual([response.status, await response.json()], [201, { user: "ann", amount: "10" }]);
  }

  assert.equal((await send({ authorization: "" })).status, 401);
  assert.equal((await send({ "csrf-token": "stale" })).status, 403);
  assert.equal((await send({}, "999")).status, 422);
  assert.equal(await committed(key), 1);
  assert.deepEqual(await (await send({ authorization: "bob" })).json(), { user: "bob", amount: "10" });
}

test("Express: authentication, CSRF, parsers, compression and a timeout work in both orders", async (t) => {
  const verify = forExpress.keepRawBody;
  const parsers = [express.json({ verify }), express.urlencoded({ verify, extended: false })];
  const stack = [timeout("60s"), compression({ threshold: 0 }), ...parsers, ...expressChecks];

  for (const order of [stack, stack.toReversed()]) {
    const post = await listen(t, express().use(order).post("/", expressRoute));
    await checkStack(post, "application/json", (amount) => JSON.stringify({ amount }));
    await checkStack(post, "application/x-www-form-urlencoded", (amount) => `amount=${amount}`);
  }
});

test("Fastify: authentication and CSRF work before and after the parser, with compression", async (t) => {
  const hooks = CHECKS.map((check) => async (request: FastifyRequest, reply: FastifyReply) => {
    const status = check(request);
    if (status) await reply.code(status).send();
  });

  for (const stage of ["onRequest", "preHandler"]) {
    const app = fastify();
    await app.register(compress, { threshold: 0 });
    const post = await listen(t, app.post("/", { ...fastifyRoute, [stage]: hooks }));
    await checkStack(post, "application/json", (amount) => JSON.stringify({ amount }));
  }
});

/** Returns the statuses of Ann's request, of her retry, and of Bob's request with her key. */
async function statuses(post: Post, key = randomUUID()): Promise<number[]> {
  const found: number[] = [];
  for (const authorization of ["ann", "ann", "bob"]) {
    const headers = { authorization, "idempotency-key": key, "x-request-id": randomUUID() };
    found.push((await post("/", key, { headers })).status);
  }

  assert.equal(await committed(key), 1);
  return found;
}

test("a guest is served, and only the same caller gets the response", async (t) => {
  assert.deepEqual(await statuses(await listen(t, express().post("/", expressRoute))), [201, 201, 422]);

  const route = forFastify.idempotent(postbox, scoped, place);
  assert.deepEqual(await statuses(await listen(t, fastify().post("/", route))), [200, 200, 422]);
});

test("without a tenant, only the same caller gets the response, and nothing is logged", async (t) => {
  const warn = t.mock.method(console, "warn", () => undefined);

  for (const tenant of [undefined, () => undefined, () => null, () => ""]) {
    const inFastify = fastify().post("/", forFastify.idempotent(postbox, { ...options, tenant }, place));
    const inExpress = express().post(
      "/",
      forExpress.idempotent(postbox, { ...options, tenant }, async (tx, request, response) => {
        response.send(await place(tx, request));
      }),
    );

    for (const post of [await listen(t, inFastify), await listen(t, inExpress)]) {
      const key = randomUUID();
      assert.deepEqual(await statuses(post, key), [200, 200, 422]);
      assert.equal((await post("/", key, { headers: { "idempotency-key": key } })).status, 422);
    }
  }

  assert.equal(warn.mock.callCount(), 0);
});

test("a response is bound if the handler logs in or out", async (t) => {
  for (const after of [() => "ann", () => assert.fail("the user is gone")]) {
    const tenant = (request: object): string => (users.has(request) ? after() : "before");
    const route = forFastify.idempotent(postbox, { ...options, tenant }, (tx, request) => {
      users.set(request, "changed");
      return place(tx, request);
    });
    assert.deepEqual(await statuses(await listen(t, fastify().post("/", route))), [200, 200, 422]);
  }
});

test("without a tenant, nobody gets a stored response that is not bound", async (t) => {
  const post = await listen(t, fastify().post("/", forFastify.idempotent(postbox, options, place)));
  const key = randomUUID();
  await statuses(post, key);

  const unbind = `
    UPDATE postbox.request
    SET response = response -> 'bound' -> 'response'
    WHERE key = $1`;
  await pool.query(unbind, [key]);
  assert.deepEqual(await statuses(post, key), [422, 422, 422]);
});

/** Sends a guest's empty request without the headers that `fetch` adds, and returns the status. */
async function postExactly(t: TestContext, headers: Record<string, string>): Promise<number | undefined> {
  const server = express().use(express.json()).post("/", expressRoute).listen(0, "127.0.0.1");
  t.after(() => server.close());
  await once(server, "listening");

  const { port } = server.address() as AddressInfo;
  const sent = httpRequest({ host: "127.0.0.1", port, method: "POST", headers, agent: false }).end();
  const [response] = (await once(sent, "response")) as [IncomingMessage];
  return response.resume().statusCode;
}

test("a caller is computed as in the other libraries", async (t) => {
  const { examples } = JSON.parse(readFileSync(`${SHARED}/callers.json`, "utf8")) as {
    examples: { key: string; headers: object; caller: string }[];
  };
  const take = `
    DELETE FROM postbox.request
    WHERE key = $1
    RETURNING response -> 'bound' ->> 'caller' AS caller`;

  for (const { key, headers, caller } of examples) {
    await postExactly(t, { ...headers, "idempotency-key": key });
    assert.deepEqual((await pool.query(take, [key])).rows, [{ caller }]);
  }
});

test("a body that a serverless adapter has parsed is refused, unless its bytes are kept as the hint says", async (t) => {
  async function parse(request: IncomingMessage): Promise<void> {
    const body = await text(request);
    Object.assign(request, { body: JSON.parse(body) as unknown });
    if (request.url === "/kept") Object.assign(request, { rawBody: Buffer.from(body) });
  }

  const inExpress = express().use((request, _response, next) => {
    void parse(request).then(() => {
      Object.defineProperty(request, "readableDidRead", { value: false });
      next();
    });
  });
  inExpress.post("/:way", expressRoute);

  // Such an adapter replaces Fastify's parser, because the stream has nothing left.
  const inFastify = fastify().addHook("onRequest", (request) => parse(request.raw));
  inFastify.addContentTypeParser("application/json", (_request, stream, done) => {
    done(null, (stream as { body?: unknown }).body);
  });
  inFastify.post("/:way", fastifyRoute);

  for (const post of [await listen(t, inExpress), await listen(t, inFastify)]) {
    await rolledBack(post, "/dropped", 500);
    assert.match(await (await post("/dropped", randomUUID())).text(), /hint: keep them.*rawBody/);

    const key = randomUUID();
    assert.equal((await post("/kept", key)).status, 201);
    assert.equal((await post("/kept", key, { body: "[]" })).status, 422);
  }
});

test("an empty chunked request is served", async (t) => {
  const headers = { "content-type": "application/json", "transfer-encoding": "chunked" };
  assert.equal(await postExactly(t, { ...headers, "idempotency-key": randomUUID() }), 201);
});

test("a body that earlier middleware has consumed is refused", async (t) => {
  const inExpress = express().use((request, _response, next) => request.resume().on("end", next));
  inExpress.post("/", forExpress.idempotent(postbox, options, place));
  await rolledBack(await listen(t, inExpress), "/", 500);

  const inFastify = fastify().addHook("onRequest", (request) => text(request.raw));
  inFastify.post("/", forFastify.idempotent(postbox, options, place));
  await rolledBack(await listen(t, inFastify), "/", 500);
});

test("Express: a timeout's response wins over the handler's", async (t) => {
  const timeOut = (response: express.Response): unknown => response.status(503).json({ error: "timed out" });
  const route = forExpress.idempotent(postbox, options, async (tx, request, response) => {
    await place(tx, request);
    if (request.path === "/midway") response.write("placed");
    timeOut(response);
    response.status(201).location("/1").json("placed");
  });
  const post = await listen(t, express().post("/:way", route));

  await rolledBack(post, "/first", 503);
  await rolledBack(post, "/midway", 500);
  assert.deepEqual(await (await post("/first", randomUUID())).json(), { error: "timed out" });
});

test("Express: a timeout does not wait for the handler, and ends its tx", async (t) => {
  let placeLate = (): Promise<unknown> => Promise.resolve();
  const route = forExpress.idempotent(postbox, options, async (tx, request) => {
    await place(tx, request);
    placeLate = () => place(tx, request);
    request.emit("timeout", 60_000); // as the middleware's timer does
    await new Promise(() => undefined);
  });

  await rolledBack(await listen(t, express().use(timeout("60s")).post("/", route)), "/", 503);
  await assert.rejects(placeLate(), NotInTransactionError);
});

test("Express: a timeout after the handler's response changes nothing", async (t) => {
  const route = forExpress.idempotent(postbox, options, async (tx, request, response) => {
    response.status(201).json("placed");
    response.status(503).json({ error: "timed out" });
    await place(tx, request);
  });
  const post = await listen(t, express().post("/", route));

  const key = randomUUID();
  for (const response of [await post("/", key), await post("/", key)]) {
    assert.deepEqual([response.status, await response.json()], [201, "placed"]);
  }
});

test("Fastify: a timeout's response wins while it is still in the hooks", async (t) => {
  const route = forFastify.idempotent(postbox, options, async (tx, request, reply) => {
    await place(tx, request);
    reply.code(503).send("timed out");
    return reply.code(201).send("placed");
  });
  const app = fastify().addHook("onSend", (_request, _reply, payload) => setImmediate(payload));
  await rolledBack(await listen(t, app.post("/", route)), "/", 503);
});

test("Express: a stream that ends because its client has left is not stored", async (t) => {
  const leave = new AbortController();
  const errors = new EventEmitter();
  const reported = once(errors, "reported");
  const onError = (error: unknown): boolean => errors.emit("reported", error);
  const route = forExpress.idempotent(postbox, { ...options, onError }, async (tx, request, response) => {
    await place(tx, request);
    response.write("the first row");
    leave.abort();
    await once(response, "close");
    response.end();
  });
  const post = await listen(t, express().post("/", route));

  const key = randomUUID();
  await assert.rejects(post("/", key, { signal: leave.signal }));
  assert.match(String(await reported), /incomplete/);
  assert.equal(await committed(key), 0);
});

test("Express: a handler that ends the transaction cannot ask for a retry", async (t) => {
  const route = forExpress.idempotent(postbox, options, async (tx, _request, response) => {
    await tx.query("ROLLBACK");
    response.sendStatus(503);
  });
  await rolledBack(await listen(t, express().post("/", route)), "/", 500);
});
