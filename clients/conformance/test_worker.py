"""Workers on the receive queue, which a real relay fills."""

import json
import random
import signal
import subprocess

import pytest
from harness import ALL_BYTES, LARGE, TEXT, TRACE_ID, TRACEPARENT, b64, postbox, until

pytestmark = pytest.mark.worker


def test_handlers_get_every_field_and_continue_the_trace(queue):
    queue.open()
    headers = {"note": TEXT, "act": "forward", "traceparent": TRACEPARENT, "correlation_id": "req-7"}
    payload = f'{{"a":  1.10, "b": {LARGE}}}'
    first = queue.send(TEXT, payload, headers=headers, aggregate_seq=LARGE)
    queue.send(TEXT, None, payload_binary=ALL_BYTES, content_type="image/png", headers={"act": "forward"})
    queue.send(TEXT, None)
    queue.worker()
    full, binary, tombstone = queue.applied(3)
    expected = {
        "event_id": first,
        "event_type": "raw",
        "aggregate_type": "order",
        "aggregate_id": TEXT,
        "aggregate_seq": str(LARGE),
        "schema_version": 1,
        "content_type": "application/json",
        "headers": headers,
        "binary": b64(payload.encode()),
        "attempts": 0,
    }
    assert {name: full[name] for name in expected} == expected
    assert (binary["binary"], binary["content_type"], tombstone.get("binary")) == (b64(ALL_BYTES), "image/png", None)
    traced, untraced = [row["headers"] for row in queue.db.outbox() if row["event_type"] == "forwarded"]
    assert (traced["traceparent"].split("-")[1], traced["correlation_id"]) == (TRACE_ID, "req-7")
    assert TRACE_ID not in untraced.get("traceparent", "")
    assert "correlation_id" not in untraced

    typed = json.dumps({"order": "1", "total": LARGE, "note": TEXT, "added_later": True})
    queue.send("typed", typed, event_type="order.placed", schema_version=2)
    until("the typed event is applied", lambda: queue.db.effects()[3:] == [f"{LARGE}|{TEXT}"])


@pytest.mark.parametrize("batch", [1, 10])
def test_payloads_of_any_size_reach_their_own_handlers_unchanged(queue, batch):
    queue.register(attempts_max=1)
    if queue.db.kind == "postgres":
        queue.db.sql(f"ALTER DATABASE {queue.db.name} SET bytea_output = escape")

    sizes = [0, 4_096, 4_097, 1, 20_000, 5_000, 40_000]
    payloads = {str(size): random.Random(size).randbytes(size) for size in sizes}
    payloads |= {"compressible": b"\0\\x" * 10_000, "tombstone": None}
    for name, payload in payloads.items():
        queue.add(name, event_type="raw", content_type="image/png", payload=payload)

    queue.worker(concurrency=4, batch=batch)
    received = {one["aggregate_id"]: one.get("binary") for one in queue.applied(len(payloads))}
    assert received == {name: None if payload is None else b64(payload) for name, payload in payloads.items()}


@pytest.mark.postgres
def test_a_run_until_empty_waits_while_a_large_payload_cannot_be_read(queue):
    queue.register(attempts_max=1)
    queue.db.sql("CREATE SEQUENCE reads")
    [source] = queue.db.column("SELECT pg_get_functiondef('postbox.read_payloads'::regproc)")
    fault = "IF nextval('public.reads') <= 2 THEN keys := replace(keys, ' 1 ', ' 2 '); END IF;"
    queue.db.sql(source.replace("\nBEGIN\n", f"\nBEGIN\n  {fault}\n", 1))

    payload = random.Random(1).randbytes(10_000)
    queue.add("large", event_type="raw", content_type="image/png", payload=payload)
    assert queue.run_until_empty() in ({}, {"ok": None})
    assert queue.left() == []
    assert [(one["binary"], one["attempts"]) for one in queue.applied(1)] == [(b64(payload), 0)]
    assert queue.db.column("SELECT last_value FROM reads") == [3]


def test_poison_blocks_only_its_aggregate_and_nothing_is_dropped(queue):
    queue.open()
    order = json.dumps({"order": "1", "total": 1, "note": ""})
    queue.send("failing", headers={"act": "fail"})
    queue.send("failing")
    queue.send("later", headers={"act": "later"})
    queue.send("misfit", order.replace(": 1,", ': "many",'), event_type="order.placed", schema_version=2)
    queue.send("sql", headers={"sql": "INSERT INTO absent VALUES (1)"})
    queue.send("unknown version", order, event_type="order.placed", schema_version=3)
    queue.send("good")
    worker = queue.worker(batch=10)
    expected = [("failing", "dead", 2), ("failing", "waiting", 0), ("later", "retry", 0)]
    expected += [("misfit", "dead", 2), ("sql", "dead", 2), ("unknown version", "retry", 0)]
    until("only the good event is applied", lambda: queue.left() == expected)
    assert [one["aggregate_id"] for one in queue.applied(1)] == ["good"]
    errors = dict(queue.db.sql("SELECT aggregate_id, error FROM postbox.queue_event WHERE state = 'dead'"))
    assert "it failed" in errors["failing"]
    assert worker.process.poll() is None


def check_order(queue, **options):
    """Two processes apply 20 events of each of 5 aggregates, which were partly delivered twice."""
    queue.open(attempts_max=1)
    for number in range(20):
        for name in "abcde":
            last = queue.send(name, str(number))
    workers = [queue.worker(concurrency=3, batch=batch, **options) for batch in [1, 4]]

    # Only a published event can be replayed.
    listing = ["events", "list", "--stream", "main", "--state", "published", "--json", last]
    until("the last event is published", lambda: last in postbox(queue.db.folder, *listing))
    postbox(queue.db.folder, "events", "replay", "--stream", "main", "--yes", last)
    until("the replay is dropped", lambda: queue.db.column("SELECT duplicates FROM postbox.queue_receiver") >= [1])
    until("the queue is empty", lambda: not queue.left())
    applied = queue.applied(100)
    for name in "abcde":
        numbers = [one["binary"] for one in applied if one["aggregate_id"] == name]
        assert numbers == [b64(str(number).encode()) for number in range(20)]
    return workers


def test_each_event_is_applied_once_and_in_order(queue):
    if queue.db.kind == "postgres":
        queue.db.sql(f"ALTER DATABASE {queue.db.name} SET default_transaction_isolation = serializable")
    check_order(queue)


@pytest.mark.postgres
def test_a_pooler_in_transaction_mode_changes_nothing(queue):
    worker, _ = check_order(queue, pooler=True)
    for number in range(10):  # drivers prepare a statement that is repeated
        event = {"aggregate_type": "order", "aggregate_id": "f", "event_type": "raw", "json": str(number)}
        worker.run({"do": "publish", "event": event}, {"do": "once", "consumer": "own", "event_id": str(number)})
    assert len(queue.applied(110)) == 110


def test_a_killed_worker_leaves_no_effect(queue):
    queue.open(attempts_max=100, lease="1s")
    queue.send("a", "1", headers={"sql": queue.gate()})
    queue.send("a", "2")
    worker = queue.worker()
    queue.held()
    worker.kill()
    queue.release()
    queue.worker()
    assert [one["binary"] for one in queue.applied(2)] == [b64(b"1"), b64(b"2")]


@pytest.mark.slow
def test_an_event_that_kills_its_worker_becomes_dead_and_its_neighbour_does_not(queue):
    queue.open(attempts_max=1, lease="1s")
    queue.send("neighbour", headers={"sql": queue.gate()})
    worker = queue.worker(concurrency=2)
    queue.held()
    queue.send("poison", headers={"act": "crash"})
    worker.wait()
    queue.release()

    queue.worker(concurrency=2).wait()  # the second crash shows which event is the cause
    queue.worker(concurrency=2)
    assert queue.settled() == {"poison": 1}
    assert [(one["aggregate_id"], one["attempts"]) for one in queue.applied(1)] == [("neighbour", 0)]


# Prisma ends a transaction after 5 s by default.
@pytest.mark.parametrize("wait_s", [0.5, pytest.param(6, marks=pytest.mark.slow)])
def test_a_slow_handler_delays_no_other_and_finishes_before_the_worker_stops(queue, wait_s):
    queue.open()
    queue.send("slow", headers={"sql": queue.gate()})
    worker = queue.worker(concurrency=2)
    queue.held()
    queue.send("quick")
    queue.applied(1)
    worker.process.send_signal(signal.SIGTERM)
    with pytest.raises(subprocess.TimeoutExpired):
        worker.process.wait(wait_s)
    queue.release()
    assert worker.wait() in (0, 143)  # a JVM reports the signal
    assert sorted(one["aggregate_id"] for one in queue.applied(2)) == ["quick", "slow"]


def test_a_worker_reconnects(queue):
    queue.open(attempts_max=100, lease="1s")
    queue.send("a", "1", headers={"sql": queue.gate()})
    worker = queue.worker(concurrency=2)
    session = queue.held()
    queue.relay.terminate()
    queue.relay.wait()
    if queue.db.kind == "postgres":
        others = "datname = current_database() AND pid <> pg_backend_pid()"
        queue.db.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {others}")
    else:
        queue.db.sql(f"KILL {session}")
    queue.release()
    queue.open(attempts_max=100, lease="1s")
    queue.send("a", "2")
    assert [one["binary"] for one in queue.applied(2)] == [b64(b"1"), b64(b"2")]
    assert worker.process.poll() is None


@pytest.mark.postgres
def test_conflicts_use_no_attempt(queue):
    queue.open(attempts_max=1)
    queue.db.sql("CREATE SEQUENCE calls")
    conflict = "RAISE serialization_failure; WHEN 2 THEN RAISE deadlock_detected"
    queue.send("a", headers={"sql": f"DO 'BEGIN CASE nextval(''calls'') WHEN 1 THEN {conflict}; ELSE END CASE; END'"})
    queue.worker()
    assert [one["attempts"] for one in queue.applied(1)] == [0]
    assert queue.db.column("SELECT last_value FROM calls") == [3]


def test_an_invalid_consumer_name_ends_the_worker(start):
    worker = start()
    worker.process.stdin.write(b'{"do": "work", "consumer": "main", "concurrency": 2, "batch": 1}\n')
    worker.process.stdin.flush()
    assert worker.wait() == 1
