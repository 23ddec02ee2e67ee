"""The setting `rate`, which a library passes on, and which the database enforces for all workers together."""

import pytest
from harness import until
from queues import Queue

pytestmark = [pytest.mark.worker, pytest.mark.scripts]

EVENTS_PER_S = 20
AGGREGATES = "abcdef"
EVENTS_PER_AGGREGATE = 10
CLOCK_S = {"postgres": "extract(epoch FROM clock_timestamp())", "mysql": "unix_timestamp(now(6))"}


def record_start(queue: Queue, name: str) -> str:
    """A command that stores `name` with the time on the database's clock, in seconds."""
    return f"sql INSERT INTO effect (event_id, detail) VALUES ('{name}', {CLOCK_S[queue.db.kind]})"


def test_two_workers_share_one_rate_and_keep_the_order(queue: Queue) -> None:
    queue.register(attempts_max=1)

    # A stall can delay the handlers of leases that are already taken. With one slot each, those are too few to matter.
    for _ in range(2):
        queue.worker(concurrency=1, rate=f"{EVENTS_PER_S}/s")
    until("both workers have joined", lambda: len(queue.db.sql("SELECT 1 FROM postbox.queue_worker")) == 2)

    expected = {aggregate: [f"{aggregate}{n}" for n in range(EVENTS_PER_AGGREGATE)] for aggregate in AGGREGATES}
    for aggregate, names in expected.items():
        first, *others = [record_start(queue, name) for name in names]
        queue.add(aggregate, first, followed_by=[[command] for command in others])
    assert queue.settled() == {}

    applied = queue.db.column("SELECT event_id FROM effect ORDER BY id")
    assert {aggregate: [name for name in applied if name[0] == aggregate] for aggregate in AGGREGATES} == expected

    # There is no lower bound, because a slow machine may stay below the rate.
    starts_s = [float(detail) for detail in queue.db.effects()]
    busiest_second = max(sum(begin_s <= start_s < begin_s + 1 for start_s in starts_s) for begin_s in starts_s)
    assert busiest_second <= 1.5 * EVENTS_PER_S, sorted(starts_s)


def test_a_bad_rate_stops_the_worker_with_the_databases_message(queue: Queue) -> None:
    queue.register()
    queue.add("waiting", record_start(queue, "waiting"))

    # The driver may exit before it answers.
    worker = queue.start(queue.db)
    worker.send("work", consumer=queue.consumer, concurrency=1, batch=1, rate="14/day")

    assert worker.wait() == 1
    verb = {"postgres": "is", "mysql": "has"}[queue.db.kind]
    worker.logs(f"rate must be a number of events and a unit, such as 14/s, 3000/m or 500/h, but {verb}")
    worker.logs("14/day")
    assert queue.db.effects() == []
