// Reads postbox's four envelopes, for services with their own consumer loop or a webhook.

import { isUtf8 } from "node:buffer";

import { BadMessageError } from "../core/errors.js";
import type { Message } from "../core/event.js";
import { jsonMembers } from "../core/json.js";
import { bytesOf, fromBase64, headerEntries, type MessageHeaders, webhookHeader } from "./headers.js";

/** These headers become fields of the message. Webhooks spell them with dashes. */
const FIELDS = new Set(
  "event_id event_type aggregate_type aggregate_id aggregate_seq schema_version content_type tombstone".split(" "),
);

/**
 * Decodes a message of a broker or a webhook, in any of postbox's envelopes.
 *
 * @param message.body The bytes as they arrived.
 * @param message.key Kafka's message key, which is the aggregate id.
 * @throws BadMessageError if the message has no event id, or is malformed.
 */
export function decodeMessage(message: {
  headers?: MessageHeaders | undefined;
  body: string | Uint8Array | null;
  key?: string | Uint8Array | null | undefined;
}): Message {
  const received = asSent(headerEntries(message.headers ?? {}));
  const headers = normalized(received);
  const key = message.key === undefined || message.key === null ? undefined : bytesOf(message.key).toString();
  let payload = message.body === null ? null : bytesOf(message.body);
  // Where messages have keys, postbox packs nothing, and these names would be the application's.
  if (key === undefined) payload = unpack(headers, payload);
  payload = openCloudEvent(headers, payload);

  const first = (...names: string[]): string | undefined =>
    names.map((name) => headers.get(name)).find((value) => value !== undefined);
  // A webhook's signature covers no other header, so any other id could be forged. Only Kafka has keys.
  const signedId = key === undefined ? webhookHeader(received, "id") : undefined;
  const eventId = first("event_id", "ce_id", "id") ?? signedId;
  if (!eventId?.trim()) throw bad("it has no event id; hint: pass all of its headers");
  if (signedId !== undefined && signedId !== eventId) throw bad("its event id differs from its header webhook-id");
  const source = headers.get("ce_source") ?? "";
  const isField = (name: string, value: string): boolean =>
    FIELDS.has(name) || name === "content-type" || (name === "id" && value === eventId);
  return {
    eventId,
    eventType: first("event_type", "ce_type") ?? "",
    aggregateType: first("aggregate_type") ?? (source.startsWith("/") ? percentDecoded(source.slice(1)) : source),
    aggregateId: key ?? first("aggregate_id", "ce_subject") ?? "",
    aggregateSeq: integer(headers, "aggregate_seq", "ce_sequence", 64),
    schemaVersion: Number(integer(headers, "schema_version", "ce_schemaversion", 32) ?? 1),
    contentType: first("content_type", "ce_datacontenttype", "content-type") ?? "application/json",
    headers: Object.fromEntries([...headers].filter(([name, value]) => !isField(name, value))),
    payload,
  };
}

/** A webhook's headers are UTF-8, but Node.js reads them as Latin-1. */
function asSent(received: [string, string][]): [string, string][] {
  if (webhookHeader(received, "id") === undefined) return received;
  return received.map(([name, value]) => {
    const bytes = Buffer.from(value, "latin1");
    return [name, bytes.toString("latin1") === value && isUtf8(bytes) ? bytes.toString() : value];
  });
}

/** Gives postbox's own headers one spelling. The dashed `ce-*` and `aggregate-id` are percent-encoded. */
function normalized(received: [string, string][]): Map<string, string> {
  const headers = new Map<string, string>();
  for (const [spelled, value] of received) {
    const lower = spelled.toLowerCase();
    const plain = lower.replaceAll("-", "_");
    let name = FIELDS.has(plain) || plain.startsWith("ce_") || plain === "id" ? plain : spelled;
    if (lower === "content-type") name = lower;
    const isEncoded = lower.startsWith("ce-") || lower === "aggregate-id";
    if (!headers.has(name)) headers.set(name, isEncoded ? percentDecoded(value) : value);
  }
  return headers;
}

/** Undoes the format for brokers that lack free-form headers, binary bodies or null bodies. */
function unpack(headers: Map<string, string>, body: Buffer | null): Buffer | null {
  const packed = jsonMembers(Buffer.from(headers.get("postbox_headers") ?? "{}"));
  if (!packed) throw bad("its header postbox_headers is not a JSON object");
  const encoding = headers.get("postbox_encoding");
  headers.delete("postbox_headers");
  headers.delete("postbox_encoding");
  for (const [name, value] of packed) headers.set(name, text(value));
  if (encoding === "empty") body = Buffer.alloc(0);
  else if (encoding === "base64") body = base64("its body", body?.toString() ?? "");
  else if (encoding !== undefined) throw bad("its header postbox_encoding is unknown to this release");
  return headers.get("tombstone") === "true" && !body?.length ? null : body;
}

/** Moves the attributes of a structured CloudEvent into `headers`, and returns its data. Other bodies stay. */
function openCloudEvent(headers: Map<string, string>, body: Buffer | null): Buffer | null {
  // With such a header, a CloudEvent in the body is the event's payload.
  if (headers.has("ce_id") || headers.has("event_id")) return body;
  const isDeclared = headers.get("content-type")?.toLowerCase().startsWith("application/cloudevents+json");
  const members = body ? jsonMembers(body) : undefined;
  // Where a broker has no content type, only the document itself tells.
  if (!isDeclared && (headers.has("id") || !members?.has("specversion"))) return body;
  if (!members) throw bad("it is declared as a CloudEvent, but is not a JSON object");
  headers.delete("content-type");
  for (const [name, value] of members) {
    if (name !== "data" && name !== "data_base64" && value !== "null") headers.set(`ce_${name}`, text(value));
  }
  const data = members.get("data");
  const binary = members.get("data_base64");
  const isJson = /json/i.test(headers.get("ce_datacontenttype") ?? "json");
  if (data !== undefined) return Buffer.from(isJson ? data : text(data));
  return binary === undefined ? null : base64("its data_base64", text(binary));
}

/** CloudEvents allows any text in `extension`, so a value there that is not a number is no error. */
function integer(headers: Map<string, string>, name: string, extension: string, bits: number): bigint | null {
  const digits = (headers.get(name) ?? headers.get(extension))?.trim() ?? "";
  const value = /^-?\d{1,40}$/.test(digits) ? BigInt(digits) : null;
  if (value !== null && BigInt.asIntN(bits, value) === value) return value;
  if (headers.has(name)) throw bad(`its ${name} is not a whole number of ${bits} bits`);
  return null;
}

/** Returns the content of a JSON string, or else the JSON itself. */
function text(json: string): string {
  return json.startsWith('"') ? (JSON.parse(json) as string) : json;
}

function base64(what: string, encoded: string): Buffer {
  const bytes = fromBase64(encoded);
  if (!bytes) throw bad(`${what} is not base64`);
  return bytes;
}

/** Another producer may not have encoded the value, which then stays as it is. */
function percentDecoded(value: string): string {
  try {
    return decodeURIComponent(value);
  } catch {
    return value;
  }
}

function bad(problem: string): BadMessageError {
  return new BadMessageError(`cannot decode the message: ${problem}`);
}
