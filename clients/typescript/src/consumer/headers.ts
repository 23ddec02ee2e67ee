// Reads the headers of a message in the forms that HTTP servers and broker clients hand out.

/** Headers as an object, as Node, KafkaJS and amqplib have them, or as pairs, such as a `Map` or `Headers`. */
export type MessageHeaders = Readonly<Record<string, unknown>> | Iterable<readonly [string, unknown]>;

/** Of several values, the first counts. */
export function headerEntries(headers: MessageHeaders): [string, string][] {
  const entries = Symbol.iterator in headers ? [...headers] : Object.entries(headers);
  return entries.flatMap(([name, values]): [string, string][] => {
    const value: unknown = Array.isArray(values) ? values[0] : values;
    if (value === undefined || value === null) return [];
    if (value instanceof Uint8Array) return [[name, bytesOf(value).toString()]];
    if (typeof value === "string" || typeof value === "bigint") return [[name, String(value)]];
    return [[name, JSON.stringify(value)]];
  });
}

/** The decoder and the signature check both use this, so that they agree on the id if a header is repeated. */
export function webhookHeader(entries: [string, string][], name: "id" | "timestamp" | "signature"): string | undefined {
  return entries.find(([spelled]) => spelled.toLowerCase() === `webhook-${name}`)?.[1];
}

export function bytesOf(body: string | Uint8Array): Buffer {
  if (typeof body === "string") return Buffer.from(body);
  if (ArrayBuffer.isView(body)) return Buffer.from(body.buffer, body.byteOffset, body.byteLength);
  throw new TypeError("the body must be a string or bytes; hint: pass it as it arrived, before any JSON parser");
}

/** Returns `undefined` for invalid text, whose bad characters `Buffer.from` would skip. */
export function fromBase64(text: string): Buffer | undefined {
  const bytes = Buffer.from(text, "base64");
  return bytes.toString("base64").replace(/=+$/, "") === text.replace(/={1,2}$/, "") ? bytes : undefined;
}
