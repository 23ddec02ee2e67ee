"""What a worker does with the rarer replies of the database."""

import json
import logging
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from threading import Event
from typing import Any
from uuid import uuid4

import pytest

import postbox.psycopg
from conftest import DEADLINE_S, Queue
from postbox import PauseConsumer, ReceivedEvent
from postbox._wire import PsycopgWire
from postbox._worker import queue as protocol


@pytest.mark.parametrize(("stored", "seen"), [("12000-01-01", datetime.max), ("0044-03-15 BC", datetime.min)])
def test_a_time_outside_pythons_range_stops_no_worker(stored: str, seen: datetime, queue: Queue, url: str) -> None:
    times = []
    queue.send()
    queue.db.execute("UPDATE postbox.queue SET published_at = %s WHERE consumer = %s", [stored, queue.name])

    queue.drain(postbox.psycopg.database(url), lambda tx, event: times.append(event.published_at), events=0)
    assert times == [seen.replace(tzinfo=UTC)]


def test_a_reply_whose_payloads_cannot_be_read_starts_no_handler(
    queue: Queue, url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    fetch_binary = PsycopgWire.fetch_binary
    stale_keys = [json.dumps([f"{uuid4()} 0 {uuid4()}"])]
    payload = bytes(range(256)) * 20
    payloads = []

    async def stale_at_first(wire: PsycopgWire, schema: str, statement: str, consumer: str, keys: str) -> Any:
        return await fetch_binary(wire, schema, statement, consumer, stale_keys.pop() if stale_keys else keys)

    monkeypatch.setattr(PsycopgWire, "fetch_binary", stale_at_first)
    queue.send()
    queue.db.execute("UPDATE postbox.queue SET payload = %s WHERE consumer = %s", [payload, queue.name])

    queue.drain(postbox.psycopg.database(url), lambda tx, event: payloads.append(event.payload), events=0)
    assert payloads == [payload]
    assert "drops a reply and asks again" in caplog.text


def test_a_warning_is_logged_at_its_level(
    queue: Queue, url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    dispatch = protocol.Queue.dispatch
    warnings = [{"code": "a", "subject": "", "text": "A"}, {"code": "b", "subject": "", "text": "B", "level": "error"}]

    async def with_warnings(*arguments: Any) -> protocol.Reply:
        return replace(await dispatch(*arguments), warnings=warnings)

    monkeypatch.setattr(protocol.Queue, "dispatch", with_warnings)
    queue.drain(postbox.psycopg.database(url), lambda tx, event: None)

    assert caplog.record_tuples == [("postbox", logging.WARNING, "A [a]"), ("postbox", logging.ERROR, "B [b]")]


def test_a_reply_that_a_pause_has_overtaken_starts_no_handler(
    queue: Queue, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    dispatch = protocol.Queue.dispatch
    fail = protocol.Queue.fail
    is_in_flight = Event()
    is_recorded = Event()
    calls = []

    async def late_reply(*arguments: Any) -> protocol.Reply:
        reply = await dispatch(*arguments)
        if reply.leases and calls:
            is_in_flight.set()
            assert is_recorded.wait(DEADLINE_S)
        return reply

    async def record(*arguments: Any) -> Any:
        verdict = await fail(*arguments)
        is_recorded.set()
        return verdict

    def handler(tx: object, event: ReceivedEvent) -> None:
        calls.append(event)
        queue.send()
        assert is_in_flight.wait(DEADLINE_S)
        raise PauseConsumer(timedelta(hours=1), "it is down")

    monkeypatch.setattr(protocol.Queue, "dispatch", late_reply)
    monkeypatch.setattr(protocol.Queue, "fail", record)

    assert queue.drain(postbox.psycopg.database(url), handler, concurrency=2) == "it is down"
    assert len(calls) == 1
