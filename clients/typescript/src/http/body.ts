// Reads the bytes of a request, from which its hash is computed.

import type { IncomingMessage } from "node:http";
import { finished, type Readable } from "node:stream";
import type { Strictness } from "../core/strictness.js";
import { BODY_BYTES_MAX } from "./capture.js";

export function declaresBody(message: IncomingMessage): boolean {
  return Number(message.headers["content-length"]) > 0;
}

/** A serverless adapter may pass on only the parsed body. Its JSON then stands in for the bytes. */
export function parsedBody({ body }: { body?: unknown }, strictness: Strictness): Buffer {
  const message =
    "the request's bytes were dropped before the route; hint: keep them in the Node.js request's `rawBody`";
  if (strictness.isStrict || body === undefined) throw new TypeError(message);

  strictness.warnOnce(message);
  return Buffer.from(JSON.stringify(body));
}

/** Stops keeping a body once it is over the limit, and returns that much of it. */
export function readBody(stream: Readable): Promise<Buffer> {
  return new Promise((resolve, reject) => {
    const chunks: Buffer[] = [];
    let bytes = 0;
    stream.on("data", (chunk: Buffer | string) => {
      if (bytes > BODY_BYTES_MAX) return;
      chunks.push(Buffer.from(chunk));
      bytes += Buffer.byteLength(chunk);
      if (bytes > BODY_BYTES_MAX) resolve(Buffer.concat(chunks));
    });
    finished(stream, (error) => {
      if (error) reject(error);
      else resolve(Buffer.concat(chunks));
    });
  });
}
