// Turns an outgoing event into a checked row for the outbox. It runs no SQL, so an error leaves the transaction usable.

import { withContextHeaders } from "./context.js";
import { InvalidEventError, PayloadTooLargeError } from "./errors.js";
import type { EventOptions, OutgoingEvent, UntypedEvent } from "./event.js";
import { idText, isStorable, parseUuid, seqOf } from "./ids.js";
import { andThen, type MaybePromise } from "./maybe-async.js";
import { encodeData, toJson } from "./validate.js";

/** Most brokers limit a message to about 1 MB, and this leaves 16 KiB of that for the envelope. */
export const PAYLOAD_BYTES_MAX: number = 1_000_000 - 16 * 1024;
/** 8,000 years, which keeps a time within the year 9999 that all databases support. */
const AVAILABLE_MS_MAX = 8_000 * 365 * 86_400_000;
const HTTP_TOKEN = /^[\w!#$%&'*+.^`|~-]+$/;
const HEADERS_RESERVED = new Set(
  `event_id event_type aggregate_type content_type schema_version aggregate_seq replay tombstone ce_specversion ce_id
   ce_source ce_type ce_subject ce_time ce_datacontenttype ce_schemaversion ce_sequence ce_replay`.split(/\s+/),
);

export interface Row {
  eventId: string | undefined;
  aggregateType: string;
  aggregateId: string;
  aggregateSeq: bigint | undefined;
  eventType: string;
  schemaVersion: number;
  json: string | undefined;
  binary: Buffer | undefined;
  contentType: string | undefined;
  headers: Record<string, string>;
  destination: string | undefined;
  /** At most one of these two is set. Both are whole milliseconds. */
  delayMs: number | undefined;
  availableAtMs: number | undefined;
  ordered: boolean | undefined;
}

export function toRow(event: OutgoingEvent): MaybePromise<Row> {
  if (!("definition" in event)) return checked(event, event, jsonOf(event));
  const { definition } = event;
  const { eventType, aggregateType, schemaVersion } = definition;
  return andThen(encodeData(eventType, definition.schema, event.data), ({ data, json }) =>
    checked({ eventType, aggregateType, schemaVersion, aggregateId: definition.aggregateId(data) }, event, json),
  );
}

/** MySQL, SQLite and MongoDB need this. PostgreSQL checks the size against its own setting. */
export function checkSize(row: Partial<Pick<Row, "json" | "binary">>, bytesMax: number): void {
  const bytes = row.binary?.length ?? Buffer.byteLength(row.json ?? "");
  if (bytes <= bytesMax) return;
  throw new PayloadTooLargeError(
    `the payload is ${bytes} bytes, over the limit of ${bytesMax}; hint: store large content elsewhere and publish a ` +
      "reference to it",
    { code: "PB001" },
  );
}

export function contentTypeOf(row: Row): string {
  return row.contentType ?? (row.binary ? "application/octet-stream" : "application/json");
}

function jsonOf(event: UntypedEvent): string | undefined {
  const { json, jsonText, binary } = event;
  // Types catch this only in an object literal, and the event would silently become a tombstone.
  if ("payload" in event || "data" in event) {
    throw new InvalidEventError("an event has no field `payload` or `data`; hint: use json, jsonText or binary");
  }
  if ([json, jsonText, binary].filter((payload) => payload !== undefined).length > 1) {
    throw invalid("PB002", "the event has several payloads; hint: set only one of json, jsonText and binary");
  }
  if (jsonText === undefined) return json === undefined ? undefined : toJson(json);
  if (!isStorable(jsonText) || !isJson(jsonText)) throw new InvalidEventError("jsonText is not valid JSON");
  return jsonText;
}

function isJson(text: string): boolean {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** The options come apart from the event, because merging the two would take half of the time of this module. */
function checked(event: UntypedEvent, options: EventOptions, json: string | undefined): Row {
  const { binary, schemaVersion = 1 } = event;
  const { eventId, aggregateSeq, contentType, destination, delayMs, availableAt } = options;
  if (!Number.isInteger(schemaVersion) || schemaVersion < 0 || schemaVersion >= 2 ** 31) {
    throw new InvalidEventError(`schemaVersion is ${schemaVersion}, but must be an integer from 0 to 2147483647`);
  }
  if (contentType !== undefined && (!isStorable(contentType) || !/^\P{Cc}+$/u.test(contentType))) {
    throw invalid("PB003", "contentType is empty or contains a control character");
  }
  if (delayMs !== undefined && availableAt !== undefined) {
    throw new InvalidEventError("the event has both delayMs and availableAt; hint: set only one");
  }
  if (binary !== undefined && !ArrayBuffer.isView(binary)) throw new InvalidEventError("binary must be a Uint8Array");
  const headers = withContextHeaders(options.headers);
  for (const [name, value] of Object.entries(headers)) checkHeader(name, value);
  return {
    eventId: eventId === undefined ? undefined : uuid(eventId),
    aggregateType: name("aggregateType", event.aggregateType),
    aggregateId: idText("aggregateId", event.aggregateId),
    aggregateSeq: aggregateSeq === undefined ? undefined : seqOf(aggregateSeq),
    eventType: name("eventType", event.eventType),
    schemaVersion,
    json,
    binary: binary && Buffer.from(binary.buffer, binary.byteOffset, binary.byteLength),
    contentType,
    headers,
    destination: destination === undefined ? undefined : name("destination", destination),
    delayMs: delayMs === undefined ? undefined : milliseconds("delayMs", delayMs),
    availableAtMs: availableAt && milliseconds("availableAt", availableAt.getTime()),
    ordered: options.ordered,
  };
}

function name(field: string, text: string): string {
  if (text && isStorable(text)) return text;
  throw invalid("PB004", `${field} must be valid Unicode text that is not empty and has no NUL`);
}

function uuid(text: string): string {
  const parsed = parseUuid(text);
  if (parsed) return parsed;
  throw new InvalidEventError(`eventId is ${JSON.stringify(text)}, but must be a UUID; hint: omit it to get a new one`);
}

/** A time in the past means "at once". */
function milliseconds(field: string, ms: number): number {
  if (Number.isFinite(ms) && ms <= AVAILABLE_MS_MAX) return Math.max(0, Math.ceil(ms));
  throw new InvalidEventError(`${field} is ${ms} ms, which is not a time that a database holds; hint: check its unit`);
}

/** The error omits the value, which may be secret. */
function checkHeader(name: string, value: unknown): void {
  let problem: string;
  if (!HTTP_TOKEN.test(name)) {
    problem = "the name is not an HTTP token; hint: use ASCII letters, digits, `-`, `_` and `.`";
  } else if (HEADERS_RESERVED.has(name.toLowerCase().replaceAll("-", "_"))) {
    problem = "the name is reserved by postbox; hint: choose another name";
  } else if (!isStorable(value) || /[\r\n]/.test(value)) {
    problem = "the value must be text without a line break or NUL; hint: remove or encode it";
  } else {
    return;
  }
  throw invalid("PB003", `header ${JSON.stringify(name)} cannot be sent: ${problem}`);
}

function invalid(code: string, message: string): InvalidEventError {
  return new InvalidEventError(message, { code });
}
