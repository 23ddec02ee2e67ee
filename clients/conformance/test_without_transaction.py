"""Handlers without a transaction: at least once, in order, and without a connection."""

import json
import re
import signal

import pytest
from harness import until
from queues import write

pytestmark = [pytest.mark.worker, pytest.mark.scripts]


def calls(worker):
    return re.findall(r"call ([-0-9a-f]{36});", worker.log)


def test_calls_keep_their_order_through_a_failure_and_a_crash(queue, tmp_path):
    gate = tmp_path / "gate"
    queue.open(attempts_max=5, lease="1s")
    scripts = [["first", "fail"], [f"until {gate}"], []]
    ids = [queue.send("1", json.dumps(script), event_type="call") for script in scripts]

    crashing = queue.worker(concurrency=3, without_transaction=True)
    until("the second event runs", lambda: ids[1] in calls(crashing))
    crashing.kill()
    assert calls(crashing)[:3] == [ids[0], ids[0], ids[1]]

    gate.touch()
    successor = queue.worker(concurrency=3, without_transaction=True)
    until("the last event runs", lambda: ids[2] in calls(successor))
    assert (queue.settled(), calls(successor)) == ({}, ids[1:])


def test_200_calls_run_at_once_on_two_connections_and_finish_at_the_shutdown(queue, tmp_path):
    gate = tmp_path / "gate"
    queue.register()
    ids = [queue.add(str(number), f"until {gate}", event_type="call") for number in range(200)]

    worker = queue.worker(concurrency=201, pool_size=2, without_transaction=True)
    until("all calls are running", lambda: len(calls(worker)) >= 200)
    queue.add("beside", f"sql {write('beside', 'a')}")
    until("a handler with a transaction runs beside them", lambda: queue.written("beside"))

    worker.process.send_signal(signal.SIGTERM)
    gate.touch()
    assert worker.wait() in (0, 143)  # a JVM reports the signal
    assert (queue.left(), sorted(calls(worker))) == ([], sorted(ids))


@pytest.mark.slow
def test_failures_and_the_timeout_use_attempts(queue):
    queue.register(attempts_max=2)
    for command in ["fail", "permanent", "wait"]:
        queue.add(command, command, event_type="call")

    queue.worker(concurrency=3, timeout_s=2, without_transaction=True)
    assert queue.settled() == {"fail": 2, "permanent": 1, "wait": 2}


@pytest.mark.slow
def test_a_call_is_cancelled_when_its_lease_is_lost(queue):
    queue.register()
    queue.add("a", "wait", event_type="call")
    worker = queue.worker(without_transaction=True)
    until("the call runs", lambda: calls(worker))

    queue.db.sql("DELETE FROM postbox.queue_lease")
    worker.logs("handler cancelled")


@pytest.mark.slow
def test_a_call_is_cancelled_when_the_heartbeats_do_not_arrive(queue):
    queue.register(lease_ms=1_000)
    queue.add("a", "wait", event_type="call")
    worker = queue.worker(without_transaction=True)
    until("the call runs", lambda: calls(worker))

    queue.db.sql("BEGIN")
    queue.db.sql("SELECT id FROM postbox.queue_worker FOR UPDATE")
    worker.logs("handler cancelled")
    queue.db.sql("ROLLBACK")
    until("the call is repeated", lambda: len(calls(worker)) > 1)
