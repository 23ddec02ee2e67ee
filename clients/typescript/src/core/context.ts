// Carries the trace and the correlation id from a request into its events, and from an event into its handler.

import { AsyncLocalStorage } from "node:async_hooks";
import type * as OpenTelemetry from "@opentelemetry/api";
import type { Message } from "./event.js";

interface Scope {
  correlationId?: string | undefined;
  /** The trace headers of the event that is being handled. They are passed on if no span is active. */
  trace?: Record<string, string>;
}

const TRACEPARENT = /^(?!ff)[\da-f]{2}-(?!0{32})([\da-f]{32})-(?!0{16})([\da-f]{16})-([\da-f]{2})(?:-[!-~]*)?$/;

const scopes = new AsyncLocalStorage<Scope>();
const otel = loadOpenTelemetry();

function loadOpenTelemetry(): typeof OpenTelemetry | undefined {
  try {
    // eslint-disable-next-line @typescript-eslint/no-require-imports -- the package is optional
    return require("@opentelemetry/api") as typeof OpenTelemetry;
  } catch {
    return undefined;
  }
}

/** Runs `work`. Every event that it publishes, also after an `await`, gets the header `correlation_id`. */
export function withCorrelationId<T>(id: string | undefined, work: () => T): T {
  return scopes.run({ ...scopes.getStore(), correlationId: id }, work);
}

/** Returns the active correlation id. In a handler, that is the event's. */
export function correlationId(): string | undefined {
  return scopes.getStore()?.correlationId;
}

/** Adds the active trace and correlation id to an event's own headers. */
export function withContextHeaders(own: Readonly<Record<string, string>> = {}): Record<string, string> {
  const scope = scopes.getStore();
  const names = Object.keys(own).map((name) => name.toLowerCase().replaceAll("-", "_"));
  // A tracestate belongs to its traceparent, so an event with its own trace gets neither.
  const headers = names.includes("traceparent") ? {} : { ...(activeTrace() ?? scope?.trace) };
  if (names.includes("tracestate")) delete headers.tracestate;
  if (scope?.correlationId && !names.includes("correlation_id")) headers.correlation_id = scope.correlationId;
  return { ...headers, ...own };
}

function activeTrace(): Record<string, string> | undefined {
  const span = otel?.trace.getSpanContext(otel.context.active());
  if (!span || !otel?.isSpanContextValid(span)) return undefined;
  const traceparent = `00-${span.traceId}-${span.spanId}-${span.traceFlags.toString(16).padStart(2, "0")}`;
  const tracestate = span.traceState?.serialize();
  return tracestate ? { traceparent, tracestate } : { traceparent };
}

/** Runs a handler in the event's trace and with its correlation id, whatever is active around the worker. */
export function continueContext(event: Message, handle: () => Promise<void>): Promise<void> {
  // Another producer's header may have a line break, which must not make the handler's own events invalid.
  const header = (name: string): string | undefined => event.headers[name]?.replace(/[\r\n\0]/g, " ");
  const [traceparent, traceId, spanId, flags = ""] = TRACEPARENT.exec(header("traceparent") ?? "") ?? [];
  const tracestate = header("tracestate");
  const trace = traceparent ? { traceparent, ...(tracestate && { tracestate }) } : {};
  return scopes.run({ correlationId: header("correlation_id"), trace }, async () => {
    if (!otel) return handle();
    let parent = otel.ROOT_CONTEXT;
    if (traceId && spanId) {
      const remote = { traceId, spanId, traceFlags: parseInt(flags, 16), isRemote: true };
      parent = otel.trace.setSpanContext(parent, { ...remote, traceState: otel.createTraceState(tracestate) });
    }
    const attributes = { "messaging.system": "postbox", "messaging.message.id": event.eventId };
    const options = { kind: otel.SpanKind.CONSUMER, attributes };
    const span = otel.trace.getTracer("postbox").startSpan(`process ${event.eventType}`, options, parent);
    try {
      await otel.context.with(otel.trace.setSpan(parent, span), handle);
    } catch (error) {
      span.setStatus({ code: otel.SpanStatusCode.ERROR });
      throw error;
    } finally {
      span.end();
    }
  });
}
