"""Spans and metrics for a consumer's handlers. This module needs the package `opentelemetry-api`."""

import inspect
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

from opentelemetry import metrics, trace
from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from postbox._context import trace_headers
from postbox._event import ReceivedEvent
from postbox._inspection import describe, is_a, printable
from postbox._worker.consumer import AnyConsumer, AsyncConsumer
from postbox._worker.handlers import Call, Middleware

__all__ = ["instrument"]

# The conventions advise these. The SDK's default buckets suit milliseconds.
_BUCKETS_S = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10]
_BUCKETS_OPTION = "explicit_bucket_boundaries_advisory"


def instrument(
    consumer: AnyConsumer,
    *,
    tracer_provider: trace.TracerProvider | None = None,
    meter_provider: metrics.MeterProvider | None = None,
) -> None:
    """Adds middleware that gives each handler call a consumer span in its event's trace.

    The span of a handler that takes a list begins a new trace, and has a link to the trace of each event.

    The middleware also records the histogram `messaging.process.duration`, in seconds. The providers default to the
    global ones.
    """
    tracer = trace.get_tracer("postbox", tracer_provider=tracer_provider)
    meter = metrics.get_meter("postbox", meter_provider=meter_provider)
    telemetry = _Telemetry(consumer._settings.consumer, tracer, meter)

    middleware = telemetry.around_async if isinstance(consumer, AsyncConsumer) else telemetry.around
    consumer._handlers.add_middleware(Middleware(middleware, "call"))


def _subject_of(call: Call) -> dict[str, str | int]:
    if call.elements is None:
        return {"messaging.message.id": call.events[0].event_id}
    return {"messaging.batch.message_count": len(call.events)}


def _links_to(events: list[ReceivedEvent]) -> list[trace.Link]:
    """An event that was published outside a trace gets no link."""
    links = []
    for event in events:
        extracted = TraceContextTextMapPropagator().extract(trace_headers(event.headers), Context())
        publisher = trace.get_current_span(extracted).get_span_context()
        if publisher.is_valid:
            links.append(trace.Link(publisher, {"messaging.message.id": event.event_id}))
    return links


class _Telemetry:
    def __init__(self, consumer: str, tracer: trace.Tracer, meter: metrics.Meter) -> None:
        self._consumer = consumer
        self._tracer = tracer

        takes_buckets = _BUCKETS_OPTION in inspect.signature(meter.create_histogram).parameters  # from version 1.30
        options: dict[str, Any] = {_BUCKETS_OPTION: _BUCKETS_S} if takes_buckets else {}
        self._duration = meter.create_histogram("messaging.process.duration", "s", "A handler's duration", **options)

    def around(self, call: Call, call_next: Callable[[], None]) -> None:
        with self._measured(call):
            call_next()

    async def around_async(self, call: Call, call_next: Callable[[], Awaitable[None]]) -> None:
        with self._measured(call):
            await call_next()

    @contextmanager
    def _measured(self, call: Call) -> Iterator[None]:
        """Suppresses the error, because the SDK may fail to print it. The worker still raises it afterwards."""
        attributes = {
            "messaging.system": "postbox",
            "messaging.operation.name": "process",
            "messaging.consumer.group.name": self._consumer,
        }
        started_at = time.perf_counter()

        with self._tracer.start_as_current_span(
            f"process {self._consumer}",
            kind=trace.SpanKind.CONSUMER,
            attributes={**attributes, "messaging.operation.type": "process", **_subject_of(call)},
            links=[] if call.elements is None else _links_to(call.events),
        ) as span:
            try:
                yield
            except BaseException as error:
                attributes["error.type"] = type(error).__qualname__
                span.set_attribute("error.type", attributes["error.type"])
                span.set_status(trace.StatusCode.ERROR, describe(error))
                if not is_a(error, Exception):
                    raise

                span.record_exception(printable(error))
            finally:
                self._duration.record(time.perf_counter() - started_at, attributes)
