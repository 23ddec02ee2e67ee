// Reads the bytes of a request, from which its hash is computed.

import type { IncomingMessage } from "node:http";
import { finished, type Readable } from "node:stream";
import { BODY_BYTES_MAX } from "./capture.js";

export function declaresBody(message: IncomingMessage): boolean {
  return Number(message.headers["content-length"]) > 0;
}

/** A serverless adapter may pass on only the parsed body, in which two different requests can look the same. */
export function bytesDropped(): Error {
  return new TypeError(
    "the request's bytes were dropped before the route, and its hash needs them; " +
      "hint: keep them as a Buffer in the Node.js request's `rawBody`",
  );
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
