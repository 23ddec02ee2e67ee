"""What a worker needs in production: permanent errors, middleware, rolling deploys and upgrades."""

import json
import re
import signal
import time
import uuid

import pytest
from harness import Database, postbox, until
from queues import Queue, write

pytestmark = [pytest.mark.worker, pytest.mark.scripts]


def test_a_failure_is_recorded_and_other_aggregates_go_on(queue: Queue) -> None:
    queue.register(attempts_max=2)
    queue.add("failing", f"sql {write('failing', 'x')}", "fail")
    for number in range(10):
        queue.add(str(number), f"sql {write(number, 'a')}")

    queue.worker()
    assert queue.settled() == {"failing": 2}
    assert "it failed" in queue.errors()["failing"]
    assert queue.db.effects() == ["a"] * 10


def stored_policy_after_a_start(queue):
    worker = queue.start(queue.db)
    worker.ok("work", consumer="billing", concurrency=1, batch=1)
    until("the worker has joined", lambda: queue.db.sql("SELECT 1 FROM postbox.queue_worker"))

    columns = "attempts_max, backoff_ms, backoff_max_ms, lease_ms, dead_blocks"
    [policy] = queue.db.sql(f"SELECT {columns} FROM postbox.queue_consumer")
    return policy


def test_a_consumer_keeps_the_attempts_that_a_migration_has_declared(queue):
    call = "SELECT" if queue.db.kind == "postgres" else "CALL"
    queue.db.sql(f"{call} postbox.declare_consumer('billing', %s)", json.dumps({"attempts_max": 3}))

    assert stored_policy_after_a_start(queue)[0] == 3


def test_a_new_consumer_gets_the_default_policy_and_a_dead_event_blocks(queue: Queue) -> None:
    # The values are those of docs/libraries/handlers.md and docs/reference/limits.md.
    assert stored_policy_after_a_start(queue) == (300, 1_000, 5 * 60_000, 5_000, True)

    queue.add("order", "permanent", followed_by=[[f"sql {write('order', 'x')}"]] * 10)
    until("the first event is dead", lambda: ("order", "dead", 1) in queue.left())
    queue.add("other", f"sql {write('other', 'a')}")
    until("another aggregate's event is applied", lambda: queue.written("other"))

    assert queue.left() == [("order", "dead", 1)] + [("order", "waiting", 0)] * 10
    assert queue.db.effects() == ["a"]


def test_a_permanent_error_kills_only_its_event_and_the_worker_ends_when_nothing_is_due(queue):
    queue.register(attempts_max=10)
    queue.add("before", f"sql {write('before', 'a')}")
    queue.add("hopeless", f"sql {write('hopeless', 'x')}", "permanent")
    queue.add("after", f"sql {write('after', 'b')}", "first", "fail")

    queue.worker(batch=3, until_empty=True)
    assert (queue.left(), sorted(queue.db.effects())) == ([("hopeless", "dead", 1)], ["a", "b"])
    assert "it failed" in queue.errors()["hopeless"]
    assert queue.db.column("SELECT failures FROM postbox.queue_counter") == [2]


def test_without_order_a_dead_event_holds_back_no_other(queue: Queue) -> None:
    queue.register()
    queue.add("order", "permanent", followed_by=[[f"sql {write('order', 'a')}"]] * 3)

    queue.worker(order="none")
    assert (queue.settled(), queue.written("order")) == ({"order": 1}, "aaa")


def test_a_run_until_empty_ends_with_the_obstacle_that_the_database_names(queue: Queue) -> None:
    queue.register()
    queue.add("first")
    assert "error" not in queue.run_until_empty()

    # Another process has the same handlers under a new name, so the database asks whether it is a renamed consumer.
    queue.consumer = "invoicing"
    answer = queue.run_until_empty()

    assert "error" in answer
    assert "is new and waits" in answer["message"]
    assert queue.db.column("SELECT name FROM postbox.queue_worker") == []


def test_deaths_are_logged_and_repeats_are_counted(queue: Queue) -> None:
    queue.register(attempts_max=3)
    for number in range(10):
        queue.add(str(number), "fail")

    worker = queue.worker(until_empty=True)
    worker.logs("17 more failures")
    worker.logs("their events are dead")
    assert re.search(r"\b7 more failures.*their events are dead", worker.log)
    assert len(re.findall("the event is dead.*`postbox events retry --consumer billing`", worker.log)) == 3


def test_a_listed_type_waits_for_its_handler_and_middleware_wraps_the_others(queue):
    queue.register(attempts_max=1, event_types=json.dumps(["script", "order.refunded"]))
    queue.add("handled")
    worker = queue.worker(middleware=True)
    worker.logs("after outer")
    calls = re.findall(r"(?:before|after) (?:outer|inner)", worker.log)
    assert calls == ["before outer", "before inner", "after inner", "after outer"]

    queue.add("listed", event_type="order.refunded")
    queue.add("unlisted", event_type="Order.Refunded")
    until("only the listed event waits", lambda: queue.left() == [("listed", "retry", 0)])
    assert "handler" in queue.errors()["listed"]
    assert queue.db.sql("SELECT failures, ignored FROM postbox.queue_counter") == [(0, 1)]


def test_each_warning_of_the_database_is_logged_once(queue: Queue) -> None:
    def add_ignored_event(event_type: str) -> None:
        is_postgres = queue.db.kind == "postgres"
        event_id = uuid.uuid4() if is_postgres else uuid.uuid4().bytes
        [now] = queue.db.column("SELECT now()" if is_postgres else "SELECT utc_timestamp(6)")
        row = {"consumer": queue.consumer, "event_id": event_id, "event_type": event_type, "ignored_at": now}
        queue.db.insert("postbox.queue_ignored", **row)

    queue.consumer = "billing %s %% {0} {}"  # a format string would change this name
    queue.register()
    add_ignored_event("raw")
    worker = queue.worker()
    worker.logs("of the type raw")

    # The replies in between have no list, which must not make the worker forget the first warning.
    queue.add("between")
    queue.settled()

    # A further event changes the count in the first warning's text. A new revision makes the next reply list both.
    add_ignored_event("raw")
    add_ignored_event("script")
    queue.db.sql("UPDATE postbox.queue_consumer SET revision = revision + 1")
    worker.logs("of the type script")

    log = re.sub(r"\x1b\[[0-9;]*m", "", worker.log)  # without colours
    assert log.count("of the type raw") == 1
    assert f"consumers backfill '{queue.consumer}'" in log
    assert len(re.findall(r"\[ignored\]|code=ignored", log)) == 2


def test_a_worker_waits_for_the_queues_migration_and_says_so(adapter, tmp_path, start):
    queue = Queue(Database(adapter["database"], tmp_path), start)
    queue.register()
    queue.add("waiting", f"sql {write('waiting', 'a')}")

    # A worker recognizes an older queue by the lack of this routine.
    routine = {"postgres": "FUNCTION", "mysql": "PROCEDURE"}[queue.db.kind]
    queue.db.sql(f"DROP {routine} postbox.join_queue")

    stopped = queue.worker()
    stopped.logs("postbox migrate")
    stopped.logs("Upgrading from 0.7.0")
    stopped.process.send_signal(signal.SIGTERM)
    assert stopped.wait() in (0, 143)  # a JVM reports the signal

    queue.worker().logs("postbox migrate")
    assert queue.db.effects() == []

    postbox(queue.db.folder, "repair", "--yes")
    assert (queue.settled(), queue.db.effects()) == ({}, ["a"])


@pytest.mark.postgres
@pytest.mark.slow
def test_polls_become_rare_after_an_event(queue):
    queue.register()
    queue.count_polls()
    queue.add("only")
    queue.worker(concurrency=4)
    queue.settled()

    began = time.monotonic()
    first = queue.polls()
    until("the worker polls 12 times", lambda: queue.polls() >= first + 12)
    last = queue.polls()

    # The pauses double from 10 ms to 500 ms. A slow machine only lowers the count.
    assert last - first <= 9 + 3 * (time.monotonic() - began)
