"""Handlers that hang, and connections that go silent. Nothing waits for ever."""

import contextlib
import json
import signal

import pytest
from harness import until
from proxy import Cue, Proxy
from queues import write

pytestmark = [pytest.mark.worker, pytest.mark.scripts, pytest.mark.slow]


def test_the_timeout_cancels_a_handler_and_frees_its_slot(queue):
    queue.register(attempts_max=1)
    for name, command in {"deaf": "hang", "polite": "wait", "blocked": f"sql {queue.gate()}"}.items():
        queue.add(name, f"sql {write(name, 'a')}", command)
    queue.add("next", f"sql {write('next', 'b')}")

    worker = queue.worker(concurrency=3, timeout_s=3)
    assert queue.settled() == {"deaf": 1, "polite": 1, "blocked": 1}
    assert queue.db.effects() == ["b"]
    worker.logs("handler cancelled")


def test_a_handler_whose_transaction_is_gone_frees_its_slot(queue):
    queue.register()
    session = "pg_backend_pid()" if queue.db.kind == "postgres" else "connection_id()"
    queue.add("killed", f"sql INSERT INTO effect (detail) VALUES ({session})", "first", f"sql {queue.gate()}", "hang")
    event_id = queue.add("rolled back", "sql ROLLBACK", f"sql {write('rolled back', 'a')}", "sql COMMIT", "hang")
    worker = queue.worker(warn_after_s=1)

    held = queue.held()
    queue.release()
    until("the handler has hung for a second", lambda: max(running_ms(queue), default=0) > 1_000)
    queue.db.sql(f"SELECT pg_terminate_backend({held})" if queue.db.kind == "postgres" else f"KILL {held}")

    assert list(queue.settled()) == ["rolled back"]
    assert queue.written("rolled back") in ["", "a"]
    assert str(held) not in queue.db.effects()
    worker.logs(event_id)


def test_a_handler_that_is_busy_outside_its_transaction_repeats_nothing(queue):
    queue.register(attempts_max=2)
    outlasts_the_check = "DO 'BEGIN PERFORM pg_sleep(5); END'" if queue.db.kind == "postgres" else "DO sleep(5)"
    queue.add("a", "sql ROLLBACK", f"sql {write('a', 'a')}", f"sql {outlasts_the_check}")

    queue.worker()
    assert list(queue.settled()) == ["a"]
    assert queue.written("a") in (["", "a"] if queue.db.kind == "postgres" else [""])


@pytest.mark.postgres
def test_an_error_names_the_servers_idle_timeout(queue):
    queue.register(attempts_max=1)
    queue.db.sql(f"ALTER DATABASE {queue.db.name} SET idle_in_transaction_session_timeout = '2s'")
    queue.add("a", "wait")

    queue.worker().logs("idle_in_transaction_session_timeout")
    assert queue.settled() == {"a": 1}
    assert "without a transaction" in queue.errors()["a"]


def running_ms(queue):
    """How long each handler had run at its worker's last heartbeat."""
    reports = [json.loads(held) for held in queue.db.column("SELECT concat(held) FROM postbox.queue_worker")]
    return [ms for held in reports for ms in held.values() if ms is not None]


def test_a_hung_handler_is_reported_and_holds_up_neither_other_events_nor_the_shutdown(queue):
    queue.register(attempts_max=1)
    for number in range(40):  # quick handlers make the worker take ahead
        queue.add(f"before {number}")
    hung = queue.add("hung", f"sql {write('hung', 'x')}", "hang")
    for number in range(10):
        queue.add(f"after {number}", f"sql {write('after', 'a')}")

    worker = queue.worker(timeout_s=3_600, warn_after_s=1, shutdown_timeout_s=1)
    worker.logs(hung)
    until("only the hung lease is left", lambda: queue.db.column("SELECT count(*) FROM postbox.queue_lease") == [1])
    queue.worker(until_empty=True)
    assert queue.db.effects() == ["a"] * 10

    worker.process.send_signal(signal.SIGTERM)
    assert worker.wait() in (0, 143)  # a JVM reports the signal
    assert queue.left() == [("hung", "retry", 0)]
    assert queue.db.column("SELECT name FROM postbox.queue_worker") == []


def test_read_only_connections_are_replaced(queue):
    queue.register(attempts_max=1)
    scope = "SESSION CHARACTERISTICS AS" if queue.db.kind == "postgres" else "SESSION"
    for number in range(12):  # more than the pool has connections
        queue.add(str(number), f"sql {write('all', 'a')}", f"sql SET {scope} TRANSACTION READ ONLY")

    queue.worker()
    assert (queue.settled(), queue.written("all")) == ({}, "a" * 12)


def test_a_connection_may_go_silent_at_any_statement(queue):
    queue.register(attempts_max=1_000)
    lengths = {b"begin_lease": 5, b"finish_lease": 4, b"ROLLBACK TO": 2, b"fail_lease": 2, b"dispatch": 2}
    points = [(marker, offset) for marker, length in lengths.items() for offset in range(length)]
    cues = [Cue(*point, reaches_server) for point in points for reaches_server in [False, True]]

    def has_fewer_cues_than(count):
        while len(queue.left()) < 6:
            name = str(queue.added)
            queue.add(name, f"sql {write(name, name)}", "first", "fail")
        return len(proxy.cues) < count

    with contextlib.closing(Proxy(queue.db.url, cues)) as proxy:
        queue.worker(concurrency=6, url=proxy.url, statement_timeout_s=1, timeout_s=2)
        for count in range(len(cues), 0, -1):
            until(f"one of {set(proxy.cues)} has come", lambda count=count: has_fewer_cues_than(count))
        assert queue.settled() == {}

    assert sorted(map(int, queue.db.effects())) == list(range(queue.added))
