// Carries the trace and the correlation id from a request into its events, and from an event into its handler.

import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import type * as OpenTelemetry from "@opentelemetry/api";
import type { Message } from "./event.js";

/** Judges the statements that a handler sends through its worker's pool. */
export interface WriteGuard {
  readonly pool: object;
  refusal(statement: string): Error | undefined;
}

/** One call of a handler, as the trap for `process.exit` sees it. */
export interface HandlerCall {
  state: "running" | "crashed" | "ended";
  /** The error that `process.exit` has thrown in this call. */
  refusedExit?: Error;
}

interface Scope {
  call?: HandlerCall;
  correlationId?: string | undefined;
  /** The trace headers of the event that is being handled. They are passed on if no span is active. */
  trace?: Record<string, string>;
  cancellation?: AbortController;
  writeGuard?: WriteGuard | undefined;
}

const TRACEPARENT = /^(?!ff)[\da-f]{2}-(?!0{32})([\da-f]{32})-(?!0{16})([\da-f]{16})-([\da-f]{2})(?:-[!-~]*)?$/;

const scopes = new AsyncLocalStorage<Scope>();
/** @internal */
export const otel = loadOpenTelemetry();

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

/**
 * Returns the signal that aborts when the running handler is cancelled: after its timeout, after the loss of its
 * transaction or lease, or at the shutdown's deadline. Outside a worker's handler, the signal never aborts.
 *
 * @example
 * await fetch(url, { signal: cancellationSignal() });
 */
export function cancellationSignal(): AbortSignal {
  return (scopes.getStore()?.cancellation ?? new AbortController()).signal;
}

/**
 * Lets `work` write through the pool from inside a handler. Such writes commit by themselves, so they stay if the
 * handler fails, and a retry repeats them.
 *
 * @example
 * await outsideTransaction(() => pool.query("INSERT INTO attempts (event_id) VALUES ($1)", [event.eventId]));
 */
export function outsideTransaction<T>(work: () => T | PromiseLike<T>): Promise<T> {
  // An ORM's query starts only when it is awaited.
  return withWriteGuard(undefined, async () => await work());
}

export function activeCall(): HandlerCall | undefined {
  return scopes.getStore()?.call;
}

export function activeWriteGuard(): WriteGuard | undefined {
  return scopes.getStore()?.writeGuard;
}

export function withWriteGuard<T>(writeGuard: WriteGuard | undefined, work: () => T): T {
  return writeGuard === activeWriteGuard() ? work() : scopes.run({ ...scopes.getStore(), writeGuard }, work);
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

/** Runs a handler in the trace and with the correlation id of `headers`, whatever is active around the worker. */
export function continueContext(
  headers: Message["headers"],
  attempt: Pick<Scope, "call" | "cancellation" | "writeGuard">,
  handle: () => Promise<void>,
): Promise<void> {
  const scope = { correlationId: oneLine(headers.correlation_id), trace: traceOf(headers), ...attempt };

  // `enterWith` changes the current resource, which must not be one that the worker or a later handler uses.
  return new AsyncResource("postbox.handler").runInAsyncScope(() => scopes.run(scope, handle));
}

/** Returns an event's trace headers, if they are valid. */
function traceOf(headers: Message["headers"]): Record<string, string> {
  const [traceparent] = TRACEPARENT.exec(oneLine(headers.traceparent) ?? "") ?? [];
  const tracestate = oneLine(headers.tracestate);
  return traceparent ? { traceparent, ...(tracestate && { tracestate }) } : {};
}

/** Another producer's header may have a line break, which must not make the handler's own events invalid. */
function oneLine(header: string | undefined): string | undefined {
  return header?.replace(/[\r\n\0]/g, " ");
}

/**
 * Returns the span that has published an event.
 *
 * @internal
 */
export function remoteSpan(api: typeof OpenTelemetry, event: Message): OpenTelemetry.SpanContext | undefined {
  const { traceparent = "", tracestate } = traceOf(event.headers);
  const [, traceId, spanId, flags = ""] = traceparent.split("-");
  if (!traceId || !spanId) return undefined;

  // eslint-disable-next-line @typescript-eslint/no-deprecated -- its replacement is in the SDK, which is not a peer
  const traceState = api.createTraceState(tracestate);
  return { traceId, spanId, traceFlags: parseInt(flags, 16), isRemote: true, traceState };
}
