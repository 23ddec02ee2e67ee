// Converts between the suite's JSON and the library's events.

import { defineEvent, type Message, type UntypedEvent } from "postbox";
import * as v from "valibot";

export const OrderPlaced = defineEvent({
  eventType: "order.placed",
  aggregateType: "order",
  schemaVersion: 2,
  aggregateId: (data) => data.order,
  schema: v.object({ order: v.string(), total: v.bigint(), note: v.string() }),
});

export interface WireEvent {
  aggregate_type: string;
  aggregate_id: string;
  event_type: string;
  event_id?: string;
  content_type?: string;
  destination?: string;
  json?: string;
  binary?: string;
  headers?: Record<string, string>;
  aggregate_seq?: string;
  schema_version?: number;
  delay_s?: number;
  ordered?: boolean;
}

export function fromWire(event: WireEvent): UntypedEvent {
  return {
    aggregateType: event.aggregate_type,
    aggregateId: event.aggregate_id,
    eventType: event.event_type,
    eventId: event.event_id,
    contentType: event.content_type,
    destination: event.destination,
    jsonText: event.json,
    binary: event.binary === undefined ? undefined : Buffer.from(event.binary, "base64"),
    headers: event.headers,
    aggregateSeq: event.aggregate_seq === undefined ? undefined : BigInt(event.aggregate_seq),
    schemaVersion: event.schema_version,
    delayMs: event.delay_s === undefined ? undefined : event.delay_s * 1000,
    ordered: event.ordered,
  };
}

export function toWire(message: Message): Record<string, unknown> {
  return {
    aggregate_type: message.aggregateType,
    aggregate_id: message.aggregateId,
    event_type: message.eventType,
    event_id: message.eventId,
    content_type: message.contentType,
    binary: message.payload?.toString("base64") ?? null,
    headers: message.headers,
    aggregate_seq: message.aggregateSeq?.toString() ?? null,
    schema_version: message.schemaVersion,
  };
}
