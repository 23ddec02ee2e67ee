"""A handler pauses all workers of its consumer."""

import pytest
from harness import postbox, until
from queues import Queue, write

pytestmark = [pytest.mark.worker, pytest.mark.scripts]


def stored_reason(queue: Queue) -> str | None:
    [reason] = queue.db.column("SELECT handler_pause_reason FROM postbox.queue_consumer")
    return reason


def attempts(queue: Queue) -> list[tuple[str, int]]:
    return [(name, count) for name, _, count in queue.left()]


def test_no_worker_starts_an_event_until_the_pause_ends(queue: Queue) -> None:
    queue.register(attempts_max=1)
    for number in range(40):  # quick handlers make the worker take ahead
        queue.add(f"before {number}")
    queue.add("down", f"sql {write('down', 'x')}", "pause 3600")
    for number in range(10):
        queue.add(f"after {number}", f"sql {write('after', 'a')}")

    worker = queue.worker()
    assert until("the consumer is paused", lambda: stored_reason(queue)) == "it is down"
    until("the worker has returned its leases", lambda: not queue.db.sql("SELECT 1 FROM postbox.queue_lease"))

    assert queue.run_until_empty() == {"ok": "it is down"}
    assert queue.db.effects() == []
    assert attempts(queue) == [(f"after {number}", 0) for number in range(10)] + [("down", 0)]

    queue.db.sql("UPDATE postbox.queue SET payload = '[]' WHERE aggregate_id = 'down'")  # the outage is over
    postbox(queue.db.folder, "resume", queue.consumer)
    assert (queue.settled(), queue.db.effects()) == ({}, ["a"] * 10)
    assert "handler failed" not in worker.log


def test_a_handler_without_a_transaction_can_pause_a_run_until_empty(queue: Queue) -> None:
    queue.register(attempts_max=1)
    queue.add("down", "pause 3600", event_type="call")
    queue.add("other", f"sql {write('other', 'a')}")

    assert queue.run_until_empty(without_transaction=True) == {"ok": "it is down"}
    assert attempts(queue) == [("down", 0), ("other", 0)]


def test_a_pause_ends_by_itself_and_the_rest_of_its_batch_is_applied(queue: Queue) -> None:
    queue.register(attempts_max=1)
    queue.add("before", f"sql {write('other', 'a')}")
    queue.add("down", "pause 1")
    queue.add("after", f"sql {write('other', 'b')}")

    queue.worker(batch=3)
    until("the other events are applied", lambda: attempts(queue) == [("down", 0)])
    assert queue.written("other") == "ab"
