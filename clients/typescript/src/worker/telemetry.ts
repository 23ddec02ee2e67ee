// The built-in middleware for OpenTelemetry. It follows the semantic conventions for messaging.

import type { Attributes, Histogram, MeterProvider } from "@opentelemetry/api";
import { cancellationSignal, otel, remoteContext } from "../core/context.js";
import { classOf, isA, readText } from "../core/thrown.js";
import type { Middleware } from "./middleware.js";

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
export function telemetry(consumer: string): Middleware<unknown> | undefined {
  const api = otel;
  if (!api) return undefined;

  const common = {
    "messaging.system": "postbox",
    "messaging.operation.name": "process",
    "messaging.consumer.group.name": consumer,
  };

  return async (_tx, event, next) => {
    const parent = remoteContext(api);
    const options = { kind: api.SpanKind.CONSUMER, attributes: { ...common, "messaging.message.id": event.eventId } };
    const span = api.trace.getTracer("postbox").startSpan(`process ${event.eventType}`, options, parent);
    const startedAt = performance.now();
    let attributes: Attributes = common;

    try {
      await untilCancelled(api.context.with(api.trace.setSpan(parent, span), next));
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
