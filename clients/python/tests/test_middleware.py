"""Middleware around handlers, and the telemetry that is built on it."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import psycopg
import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind

import postbox.psycopg
from postbox import AsyncConsumer, Consumer, Event, PostboxError, ReceivedEvent
from postbox.opentelemetry import instrument
from postbox.testing import handle, handle_async

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"


def divide(tx, event):
    divmod(1, event.json())


async def divide_async(tx, event):
    divide(tx, event)


def new_worker(url, is_async):
    if is_async:
        worker = AsyncConsumer(postbox.psycopg.async_database(url), "billing")
    else:
        worker = Consumer(postbox.psycopg.database(url), "billing")

    worker.fallback(divide_async if is_async else divide)
    return worker


def deliver(url, worker, divisor):
    event = Event("order", 1, "raw", divisor, headers={"traceparent": f"00-{TRACE_ID}-00f067aa0ba902b7-01"})

    async def main():
        async with await psycopg.AsyncConnection.connect(url) as tx, tx.transaction():
            await handle_async(worker, tx, event)

    if isinstance(worker, AsyncConsumer):
        return asyncio.run(main())
    with psycopg.connect(url) as tx, tx.transaction():
        handle(worker, tx, event)


def test_middleware_cannot_make_a_failed_handler_succeed(url):
    worker = new_worker(url, is_async=False)

    @worker.middleware
    def swallow(tx, event, call_next):
        with suppress(Exception):
            call_next()

    with pytest.raises(ZeroDivisionError):
        deliver(url, worker, 0)


@pytest.mark.parametrize(("divisor", "error"), [(1, PostboxError), (0, ZeroDivisionError)])
@pytest.mark.parametrize("is_async", [False, True])
def test_middleware_cannot_call_the_handler_twice(
    is_async: bool, divisor: int, error: type[Exception], url: str, caplog: pytest.LogCaptureFixture
) -> None:
    calls = []

    def retry(tx: object, event: ReceivedEvent, call_next: Callable[[], None]) -> None:
        with suppress(ZeroDivisionError):
            call_next()
        call_next()

    async def retry_async(tx: object, event: ReceivedEvent, call_next: Callable[[], Awaitable[None]]) -> None:
        with suppress(ZeroDivisionError):
            await call_next()
        await call_next()

    worker = new_worker(url, is_async)
    worker.middleware(retry_async if is_async else retry)
    worker.middleware(lambda tx, event, call_next: calls.append(event) or call_next())

    with pytest.raises(error) as raised:
        deliver(url, worker, divisor)

    assert len(calls) == 1
    assert "called `call_next` twice" in f"{raised.value} {caplog.text}"


@pytest.mark.filterwarnings("ignore:.*never awaited")
def test_middleware_that_forgets_to_await_fails(url):
    worker = new_worker(url, is_async=True)

    @worker.middleware
    async def forget(tx, event, call_next):
        call_next()

    with pytest.raises(TypeError, match="await call_next"):
        deliver(url, worker, 1)


@pytest.mark.parametrize("is_async", [False, True])
def test_each_call_has_a_span_and_a_duration(is_async, url):
    exporter = InMemorySpanExporter()
    reader = InMemoryMetricReader()
    tracers = TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(exporter))
    worker = new_worker(url, is_async)
    instrument(worker, tracer_provider=tracers, meter_provider=MeterProvider([reader]))

    deliver(url, worker, 1)
    with pytest.raises(ZeroDivisionError):
        deliver(url, worker, 0)

    spans = [(span.kind, span.context.trace_id, span.status.is_ok) for span in exporter.get_finished_spans()]
    assert spans == [(SpanKind.CONSUMER, int(TRACE_ID, 16), is_ok) for is_ok in [True, False]]

    [metric] = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    expected = {
        "messaging.system": "postbox",
        "messaging.operation.name": "process",
        "messaging.consumer.group.name": "billing",
    }
    found = [dict(point.attributes) for point in metric.data.data_points]
    assert (metric.name, metric.unit) == ("messaging.process.duration", "s")
    assert found == [expected, expected | {"error.type": "ZeroDivisionError"}]


def test_a_handler_without_a_transaction_has_a_span_but_no_middleware_that_takes_one():
    exporter = InMemorySpanExporter()
    tracers = TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(exporter))

    calls = []
    worker = new_worker("unused", is_async=False)
    worker.on("raw", without_transaction=True)(lambda event: calls.append("handler"))
    worker.middleware(lambda tx, event, call_next: calls.append("middleware"))
    instrument(worker, tracer_provider=tracers)

    handle(worker, None, Event("order", 1, "raw"))
    assert (calls, len(exporter.get_finished_spans())) == (["handler"], 1)


@pytest.mark.parametrize("has_transaction", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_middleware_without_a_transaction_wraps_both_kinds(is_async: bool, has_transaction: bool, url: str) -> None:
    calls = []

    def handler(*_: object) -> None:
        calls.append("handler")

    async def handler_async(*_: object) -> None:
        handler()

    worker = new_worker(url, is_async)
    worker.on("raw", without_transaction=not has_transaction)(handler_async if is_async else handler)
    worker.middleware(without_transaction=True)(lambda event, call_next: calls.append("outer") or call_next())
    worker.middleware(lambda tx, event, call_next: calls.append("tx") or call_next())
    worker.middleware(without_transaction=True)(lambda event, call_next: calls.append(event.event_type) or call_next())

    deliver(url, worker, 1)
    assert calls == (["outer", "tx", "raw", "handler"] if has_transaction else ["outer", "raw", "handler"])


def test_a_list_handler_refuses_middleware_without_a_transaction() -> None:
    for order in [list, reversed]:
        worker = Consumer(postbox.psycopg.database("unused"), "billing")
        first, second = order([worker.on_batch("raw"), worker.middleware(without_transaction=True)])

        first(print)
        with pytest.raises(ValueError, match="cannot wrap a handler that takes a list"):
            second(print)
