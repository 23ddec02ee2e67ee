// Holds back what a handler writes to Node's response, so that the client learns nothing before the commit.

import type { OutgoingHttpHeader, OutgoingHttpHeaders, ServerResponse } from "node:http";

/** The largest request and response body, as in the Rust crate. */
export const BODY_BYTES_MAX = 2 << 20;

const METHODS = ["writeHead", "flushHeaders", "write", "end"] as const;

export class Capture {
  /** Resolves when the handler has ended the response, or the client has left. */
  readonly settled: Promise<void>;
  /** Whether the handler has ended the response. */
  isEnded = false;

  readonly #response: ServerResponse;
  readonly #before: { status: number; message: string; headers: OutgoingHttpHeaders };
  /** Other middleware may have replaced the methods already. */
  readonly #methods: (PropertyDescriptor | undefined)[];
  readonly #chunks: Buffer[] = [];
  #bytes = 0;

  constructor(response: ServerResponse) {
    this.#response = response;
    this.#before = {
      status: response.statusCode,
      message: response.statusMessage,
      headers: structuredClone({ ...response.getHeaders() }),
    };
    this.#methods = METHODS.map((name) => Object.getOwnPropertyDescriptor(response, name));
    this.settled = new Promise((resolve) => {
      if (response.destroyed) resolve();
      response.once("close", resolve);
      Object.assign(response, {
        writeHead: (status: number, ...rest: unknown[]) => this.#writeHead(status, rest),
        flushHeaders: () => undefined,
        write: (...args: unknown[]) => this.#write(args),
        end: (...args: unknown[]) => {
          this.#write(args);
          this.isEnded = true;
          resolve();
          return response;
        },
      });
    });
  }

  get body(): Buffer {
    return Buffer.concat(this.#chunks);
  }

  get bytes(): number {
    return this.#bytes;
  }

  /** The headers that the handler has set or changed. */
  get headers(): [string, string][] {
    return Object.entries(this.#response.getHeaders())
      .filter(([name, value]) => String(value) !== String(this.#before.headers[name]))
      .flatMap(([name, values]) => [values ?? []].flat().map((value): [string, string] => [name, String(value)]));
  }

  /** Sends the response as the handler wrote it. */
  send(): void {
    this.#restore();
    this.#response.end(this.body);
  }

  /** Forgets what the handler wrote, so that another response can be sent. */
  discard(): void {
    const response = this.#response;
    this.#restore();
    response.statusCode = this.#before.status;
    response.statusMessage = this.#before.message;
    for (const name of response.getHeaderNames()) response.removeHeader(name);
    setHeaders(response, this.#before.headers);
  }

  #restore(): void {
    METHODS.forEach((name, index) => {
      const descriptor = this.#methods[index];
      if (descriptor) Object.defineProperty(this.#response, name, descriptor);
      else Reflect.deleteProperty(this.#response, name);
    });
  }

  #writeHead(status: number, rest: unknown[]): ServerResponse {
    const response = this.#response;
    if (this.isEnded) return response;
    response.statusCode = status;
    if (typeof rest[0] === "string") response.statusMessage = rest[0];
    const headers = rest.find((argument) => typeof argument === "object") ?? {};
    if (Array.isArray(headers)) {
      const list = (Array.isArray(headers[0]) ? headers.flat() : headers) as OutgoingHttpHeader[];
      const pairs = list.flatMap((name, at) => (at % 2 ? [] : [[String(name), list[at + 1] as string] as const]));
      replaceHeaders(response, pairs);
    } else {
      setHeaders(response, headers as OutgoingHttpHeaders);
    }
    return response;
  }

  #write([chunk, ...rest]: unknown[]): boolean {
    if (!this.isEnded && (typeof chunk === "string" || chunk instanceof Uint8Array)) {
      const encoding = typeof rest[0] === "string" ? (rest[0] as BufferEncoding) : "utf8";
      const bytes = typeof chunk === "string" ? Buffer.from(chunk, encoding) : Buffer.from(chunk);
      this.#bytes += bytes.length;
      this.#chunks.push(bytes);
    }
    const callback = [chunk, ...rest].find((argument) => typeof argument === "function");
    if (callback) process.nextTick(callback);
    return true;
  }
}

export function setHeaders(response: ServerResponse, headers: OutgoingHttpHeaders): void {
  for (const [name, value] of Object.entries(headers)) if (value !== undefined) response.setHeader(name, value);
}

/** A name may repeat in `pairs`. */
export function replaceHeaders(response: ServerResponse, pairs: readonly (readonly [string, string])[]): void {
  for (const [name] of pairs) if (response.hasHeader(name)) response.removeHeader(name);
  for (const [name, value] of pairs) response.appendHeader(name, value);
}
