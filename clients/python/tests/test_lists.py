"""What the conformance suite cannot see of a handler that takes a list."""

import asyncio
from dataclasses import dataclass
from typing import Any

import psycopg
import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import postbox.psycopg
from conftest import Queue, counts
from postbox import AsyncConsumer, Consumer, Event, InvalidEvent, Outbox, ReceivedEvent, TypedEvent
from postbox.opentelemetry import instrument
from postbox.testing import TestRelay, handle, handle_async

DATABASE = postbox.psycopg.database("unused")


@dataclass
class Placed(TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: int


def ignore(*arguments: object) -> None:
    pass


ADDITIONS = {
    "a handler": lambda consumer: consumer.on("other")(ignore),
    "a handler without a transaction": lambda consumer: consumer.on("other", without_transaction=True)(ignore),
    "a second list": lambda consumer: consumer.on_batch("other")(ignore),
    "a fallback": lambda consumer: consumer.fallback(ignore),
    "middleware": lambda consumer: consumer.middleware(ignore),
}


@pytest.mark.parametrize("is_list_first", [False, True])
@pytest.mark.parametrize("addition", ADDITIONS)
def test_a_list_handler_stands_alone(addition: str, is_list_first: bool) -> None:
    consumer = Consumer(DATABASE, "billing")
    steps = [ADDITIONS[addition], lambda consumer: consumer.on_batch(Placed)(ignore)]
    first, second = reversed(steps) if is_list_first else steps

    first(consumer)
    with pytest.raises(ValueError, match="takes a list"):
        second(consumer)


@pytest.mark.parametrize(("types", "message"), [([], "no event type"), ([Placed, "order.placed"], "version 1 twice")])
def test_a_list_handler_names_each_type_once(types: list[Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        Consumer(DATABASE, "billing").on_batch(*types)


def test_the_helper_passes_a_list_of_one() -> None:
    lists = []
    consumer = Consumer(DATABASE, "search")
    consumer.on_batch(Placed, without_transaction=True)(lists.append)
    async_consumer = AsyncConsumer(postbox.psycopg.async_database("unused"), "search")

    @async_consumer.on_batch(Placed)
    async def index(tx: object, events: list[tuple[Placed, ReceivedEvent]]) -> None:
        lists.append(events)

    handle(consumer, None, Placed(1))
    asyncio.run(handle_async(async_consumer, None, Placed(2)))
    with pytest.raises(InvalidEvent):
        handle(consumer, None, Event("order", 3, "order.placed", {"id": "three"}))

    assert [[order for order, _ in events] for events in lists] == [[Placed(1)], [Placed(2)]]


def test_the_test_relay_fills_lists_and_retries_a_whole_list(db: psycopg.Connection) -> None:
    lists = []
    singles = []
    billing = Consumer(DATABASE, "billing", batch=2)
    mail = Consumer(DATABASE, "mail")
    mail.on(Placed)(lambda tx, order, event: singles.append(order.id))

    @billing.on_batch(Placed)
    def bill(tx: psycopg.Connection, events: list[tuple[Placed, ReceivedEvent]]) -> None:
        lists.append([(order.id, event.attempts) for order, event in events])
        tx.execute("INSERT INTO effect SELECT unnest(%s::int[])", [[order.id for order, _ in events]])
        if len(lists) == 2:
            raise RuntimeError("it failed")

    relay = TestRelay(db, billing, mail)
    with db.transaction():
        Outbox().publish_all(db, [Placed(1), Event("order", 1, "other"), *map(Placed, [2, 3, 4, 5])])

    with pytest.raises(RuntimeError, match="it failed"):
        relay.drain()
    assert counts(db) == (2, 6)

    assert [event.aggregate_id for event in relay.drain()] == ["3", "4", "5"]
    assert lists == [[(1, 0), (2, 0)], [(3, 0), (4, 0)], [(3, 1), (4, 1)], [(5, 0)]]
    assert (singles, counts(db)) == ([1, 2, 3, 4, 5], (5, 6))


def test_a_list_has_one_span_that_links_to_each_trace(db: psycopg.Connection) -> None:
    exporter = InMemorySpanExporter()
    reader = InMemoryMetricReader()
    tracers = TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(exporter))

    correlation_ids = []
    consumer = Consumer(DATABASE, "billing")
    consumer.on_batch(Placed)(lambda tx, events: correlation_ids.append(postbox.correlation_id()))
    instrument(consumer, tracer_provider=tracers, meter_provider=MeterProvider([reader]))

    relay = TestRelay(db, consumer)
    with db.transaction(), postbox.correlate("request"):
        for number in [1, 2]:
            Outbox().publish(db, Event.of(Placed(number), headers={"traceparent": f"00-{number:032}-{number:016}-01"}))
        Outbox().publish(db, Placed(3))

    with postbox.correlate("test"):
        relay.drain()

    [span] = exporter.get_finished_spans()
    assert (span.parent, correlation_ids) == (None, [None])
    assert [link.context.trace_id for link in span.links] == [1, 2]
    assert span.attributes["messaging.batch.message_count"] == 3
    assert "messaging.message.id" not in span.attributes

    [metric] = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    assert [point.count for point in metric.data.data_points] == [1]


def test_the_log_names_the_first_event_and_the_length(queue: Queue, url: str, caplog: pytest.LogCaptureFixture) -> None:
    first_ids = []
    consumer = Consumer(postbox.psycopg.database(url), queue.name, concurrency=1)

    @consumer.on_batch("raw")
    def fail_together(tx: psycopg.Connection, events: list[ReceivedEvent]) -> None:
        first_ids.append(events[0].event_id)
        if len(events) > 1:
            raise RuntimeError("it failed")

    for _ in range(3):
        queue.send()
    consumer.run(until_empty=True)

    assert f"event {first_ids[0]}, the first of a list of 3, type raw" in caplog.text
