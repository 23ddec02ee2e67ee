"""An event that cannot run costs nothing, and holds up no other aggregate."""

import pytest
from harness import until
from queues import write

pytestmark = [pytest.mark.worker, pytest.mark.scripts]


def test_only_the_event_that_asks_for_a_delay_waits(queue):
    queue.register()
    for number in range(20):
        queue.add(str(number), f"sql {write('other', 'a')}")
        if number == 10:
            queue.add("early", f"sql {write('early', 'x')}", "later 3600")

    queue.worker(batch=50)
    until("the others are applied", lambda: queue.left() == [("early", "retry", 0)])
    assert queue.db.effects() == ["a"] * 20

    now = "now()" if queue.db.kind == "postgres" else "utc_timestamp()"
    delayed = f"SELECT aggregate_id FROM postbox.queue WHERE retry_at > {now} + INTERVAL '59' MINUTE"
    assert queue.db.column(delayed) == ["early"]


def test_batches_that_deadlock_are_split(queue):
    queue.register(attempts_max=1)
    queue.db.sql("CREATE TABLE total (id int PRIMARY KEY, amount int)")
    queue.db.sql("INSERT INTO total VALUES (0, 0), (1, 0), (2, 0)")
    if queue.db.kind == "postgres":
        queue.db.sql(f"ALTER DATABASE {queue.db.name} SET deadlock_timeout = '50ms'")

    for number in range(60):
        queue.add(str(number), f"sql UPDATE total SET amount = amount + 1 WHERE id = {number % 3}")

    queue.worker(concurrency=3, batch=20)
    assert (queue.settled(), queue.db.column("SELECT amount FROM total")) == ({}, [20, 20, 20])


def test_events_of_an_unknown_version_rest_and_hold_up_no_others(queue):
    queue.register()
    for number in range(30):
        queue.add(str(number), schema_version=2)

    worker = queue.worker()
    resting = "SELECT count(*) FROM postbox.queue_lane WHERE state = 'resting'"
    until("all of them rest", lambda: queue.db.column(resting) == [30])
    worker.logs("has a handler for version 2 of the type script")

    queue.add("known", f"sql {write('known', 'a')}")
    until("the known version is applied", lambda: len(queue.left()) == 30 and queue.written("known"))
    assert {(state, attempts) for _, state, attempts in queue.left()} == {("retry", 0)}


def test_a_server_with_few_connections_is_enough(queue):
    queue.register(attempts_max=1)
    pause = "DO 'BEGIN PERFORM pg_sleep(0.05); END'" if queue.db.kind == "postgres" else "DO sleep(0.05)"
    for number in range(20):
        queue.add(str(number), f"sql {write('all', 'a')}", f"sql {pause}")

    queue.worker(concurrency=8, url=queue.login(connections_max=5))
    assert (queue.settled(), queue.written("all")) == ({}, "a" * 20)
