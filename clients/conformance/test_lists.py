"""A handler that takes a list of events."""

import json
import re

import pytest
from harness import LARGE, TEXT, until
from queues import write

pytestmark = [pytest.mark.worker, pytest.mark.scripts]

BOTH_KINDS = pytest.mark.parametrize("kind", ["with_transaction", "without_transaction"])


def lists(worker):
    return [found.split(",") for found in re.findall(r"list ([-0-9a-f,]*);", worker.log)]


def effect(name):
    return f"sql {write(name, 'a')}"


def add_typed(queue, name, total=1, schema_version=2):
    payload = json.dumps({"order": name, "total": total, "note": TEXT}).encode()
    return queue.add(name, event_type="order.placed", schema_version=schema_version, payload=payload)


@BOTH_KINDS
@pytest.mark.parametrize(("batch", "sizes"), [(None, [100, 30]), (60, [60, 60, 10])])
def test_a_list_has_the_ready_events_up_to_the_batch(queue, kind, batch, sizes):
    queue.register()
    ids = [queue.add(str(number)) for number in range(130)]

    worker = queue.worker(batch=batch, list=kind)
    until("all events have been in a list", lambda: sum(map(len, lists(worker))) >= 130)
    assert queue.settled() == {}
    assert [len(found) for found in lists(worker)] == sizes
    assert sorted(event for found in lists(worker) for event in found) == sorted(ids)

    alone = queue.add("alone")
    until("a list is not kept waiting until it is full", lambda: [alone] in lists(worker))


def test_a_list_mixes_typed_and_untyped_events(queue):
    queue.register(attempts_max=1)
    typed = add_typed(queue, "typed", total=LARGE)
    untyped = queue.add("untyped", effect("untyped"))

    worker = queue.worker(batch=None, list="with_transaction")
    assert queue.settled() == {}, queue.errors()
    assert (queue.written(typed), queue.written("untyped")) == (f"{LARGE}|{TEXT}", "a")
    assert [sorted(found) for found in until("the list is logged", lambda: lists(worker))] == [sorted([typed, untyped])]


def test_each_aggregates_events_are_in_order_across_lists_and_workers(queue):
    queue.register(attempts_max=1)
    for name in "abcde":
        first, *later = [[f"sql {write(name, number)}"] for number in range(20)]
        queue.add(name, *first, followed_by=later)

    for _ in range(2):
        queue.worker(concurrency=3, batch=7, list="with_transaction")
    assert queue.settled() == {}, queue.errors()

    for name in "abcde":
        details = queue.db.column("SELECT detail FROM effect WHERE event_id = %s ORDER BY id", name)
        assert details == [str(number) for number in range(20)]


def test_a_bad_event_ends_up_alone_and_only_it_uses_attempts(queue):
    queue.register(attempts_max=2)
    queue.add("before", effect("before"))
    queue.add("failing", effect("failing"), "fail", followed_by=[[effect("behind")]])
    queue.add("permanent", "permanent")
    add_typed(queue, "misfit", total="many")
    queue.add("after", effect("after"), followed_by=[[effect("last")]])

    queue.worker(batch=None, list="with_transaction")
    expected = [("failing", "dead", 2), ("failing", "waiting", 0), ("misfit", "dead", 2), ("permanent", "dead", 1)]
    until("only the bad events are left", lambda: queue.left() == expected)

    written = [queue.written(name) for name in ["before", "failing", "behind", "after", "last"]]
    assert written == ["a", "", "", "a", "a"]
    assert "it failed" in queue.db.column("SELECT error FROM postbox.queue WHERE id = 2")[0]


def test_an_unknown_version_never_reaches_the_handler(queue):
    queue.register(attempts_max=1)
    known = add_typed(queue, "known")
    unknown = add_typed(queue, "unknown", schema_version=3)

    worker = queue.worker(batch=None, list="with_transaction")
    until("the known event is applied", lambda: [name for name, _, _ in queue.left()] == ["unknown"])
    until("its list is logged", lambda: lists(worker))
    assert (lists(worker), queue.written(known), queue.written(unknown)) == ([[known]], f"1|{TEXT}", "")


def test_a_request_to_try_later_delays_the_whole_list(queue):
    queue.register(attempts_max=1)
    queue.add("other", effect("other"))
    queue.add("later", "later 3600")

    queue.worker(batch=None, list="with_transaction")
    until("both events wait", lambda: queue.left() == [("later", "retry", 0), ("other", "retry", 0)])
    assert queue.written("other") == ""


def test_a_list_of_repeats_publishes_nothing_beside_first_deliveries(queue):
    queue.register(attempts_max=1)
    queue.add("before", "publish before")
    queue.add("repeat", effect("repeat"), "publish repeat", is_repeat=True, is_backfill=True)
    queue.add("after", "publish after")

    queue.worker(batch=None, list="with_transaction")
    assert (queue.settled(), queue.written("repeat")) == ({}, "a"), queue.errors()
    assert sorted(row["aggregate_id"] for row in queue.db.outbox()) == ["after", "before"]


def test_repeats_stay_in_one_list_although_their_aggregates_have_newer_events(queue):
    queue.register(attempts_max=1)
    repeats = [queue.add(name, followed_by=[[]], is_repeat=True) for name in "abc"]
    queue.db.sql("UPDATE postbox.queue SET is_repeat = false WHERE id IN (2, 4, 6)")

    worker = queue.worker(batch=None, list="with_transaction")
    until("all events have been in a list", lambda: sum(map(len, lists(worker))) >= 6)
    assert sorted(lists(worker)[0]) == sorted(repeats)


def test_a_list_without_a_transaction_leaves_out_repeats(queue):
    queue.register(attempts_max=1)
    queue.add("repeat", "permanent", is_repeat=True, is_backfill=True)
    typed = add_typed(queue, "typed", total=7)

    worker = queue.worker(batch=None, list="without_transaction")
    assert queue.settled() == {}
    worker.logs("typed 7;")
    assert lists(worker) == [[typed]]


def test_a_failure_without_a_transaction_repeats_each_event_of_the_list(queue):
    queue.register(attempts_max=2)
    good = queue.add("good")
    bad = queue.add("bad", "fail")

    worker = queue.worker(batch=None, list="without_transaction")
    assert queue.settled() == {"bad": 2}
    until("all calls are logged", lambda: len(lists(worker)) >= 4)

    whole, *alone = lists(worker)
    assert (sorted(whole), sorted(alone)) == (sorted([good, bad]), sorted([[good], [bad], [bad]]))


def test_a_killed_worker_leaves_no_effect_of_its_list(queue):
    queue.register(attempts_max=1, lease_ms=1_000)
    queue.add("a", effect("first"), followed_by=[[f"sql {queue.gate()}"], [effect("last")]])
    worker = queue.worker(batch=None, list="with_transaction")
    queue.held()
    worker.kill()
    queue.release()

    queue.worker(batch=None, list="with_transaction")
    assert (queue.settled(), queue.written("first"), queue.written("last")) == ({}, "a", "a")
