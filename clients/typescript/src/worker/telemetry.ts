// The span and the duration of each handler call. They follow OpenTelemetry's semantic conventions for messaging.

import type * as OpenTelemetry from "@opentelemetry/api";
import type { Attributes, Context, Histogram, Link, MeterProvider } from "@opentelemetry/api";
import { cancellationSignal, otel, remoteSpan } from "../core/context.js";
import { classOf, isA, readText } from "../core/thrown.js";
import type { QueuedEvent } from "../sql/store.js";

/** Wraps the call for an event or a list, including its middleware. */
export type Telemetry = (subject: QueuedEvent | QueuedEvent[], handle: () => Promise<void>) => Promise<void>;

interface SpanStart {
  name: string;
  parent: Context;
  attributes: Attributes;
  links: Link[];
}

/** The conventions' buckets, in seconds. An SDK's defaults are made for milliseconds. */
const BUCKETS = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10];

/** An application may register its provider after it has created a worker. */
const histograms = new WeakMap<MeterProvider, Histogram>();

function histogramOf(provider: MeterProvider): Histogram {
  const known = histograms.get(provider);
  if (known) return known;

  const histogram = provider.getMeter("postbox").createHistogram("messaging.process.duration", {
    description: "Duration of processing operation.",
    unit: "s",
    advice: { explicitBucketBoundaries: BUCKETS },
  });
  histograms.set(provider, histogram);
  return histogram;
}

/** Returns nothing if `@opentelemetry/api` is not installed. */
export function telemetry(consumer: string): Telemetry | undefined {
  const api = otel;
  if (!api) return undefined;

  const common = {
    "messaging.system": "postbox",
    "messaging.operation.name": "process",
    "messaging.consumer.group.name": consumer,
  };

  return async (subject, handle) => {
    const start = Array.isArray(subject) ? listSpan(api, consumer, subject) : eventSpan(api, subject);
    const options = { kind: api.SpanKind.CONSUMER, attributes: { ...common, ...start.attributes }, links: start.links };
    const span = api.trace.getTracer("postbox").startSpan(start.name, options, start.parent);
    const startedAt = performance.now();
    let attributes: Attributes = common;

    try {
      await untilCancelled(api.context.with(api.trace.setSpan(start.parent, span), handle));
    } catch (error) {
      const type = isA(error, Error) ? (readText(error, "name") ?? classOf(error)) : "_OTHER";
      attributes = { ...common, "error.type": type };
      span.setAttributes(attributes);
      span.setStatus({ code: api.SpanStatusCode.ERROR });
      throw error;
    } finally {
      span.end();
      histogramOf(api.metrics.getMeterProvider()).record((performance.now() - startedAt) / 1000, attributes);
    }
  };
}

/** An event's span continues the event's trace. */
function eventSpan(api: typeof OpenTelemetry, event: QueuedEvent): SpanStart {
  const remote = remoteSpan(api, event);

  return {
    name: `process ${event.eventType}`,
    parent: remote ? api.trace.setSpanContext(api.ROOT_CONTEXT, remote) : api.ROOT_CONTEXT,
    attributes: { "messaging.message.id": event.eventId },
    links: [],
  };
}

/** A list's span begins a trace of its own, and links to the trace of each event. */
function listSpan(api: typeof OpenTelemetry, consumer: string, events: QueuedEvent[]): SpanStart {
  const links = events.flatMap((event) => {
    const context = remoteSpan(api, event);
    return context ? [{ context, attributes: { "messaging.message.id": event.eventId } }] : [];
  });

  return {
    name: `process ${consumer}`,
    parent: api.ROOT_CONTEXT,
    attributes: { "messaging.batch.message_count": events.length },
    links,
  };
}

/** A handler that never returns must still show up as a failure. */
function untilCancelled(handling: Promise<void>): Promise<void> {
  const signal = cancellationSignal();

  return new Promise((resolve, reject) => {
    const cancel = (): void => {
      reject(signal.reason as Error);
    };
    signal.addEventListener("abort", cancel);

    void handling.then(resolve, reject).then(() => {
      signal.removeEventListener("abort", cancel);
    });
  });
}
