"""Workers on Django's connections, run by the management command."""

import threading
from concurrent.futures import Future
from datetime import timedelta

import django
import pytest
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction

import postbox.django
from conftest import DEADLINE_S, counts
from postbox import Consumer, PauseConsumer, RetryPolicy

pytestmark = pytest.mark.usefixtures("django_site")
urlpatterns = []


@pytest.fixture(params=["kept", "pooled"] if django.VERSION >= (5, 1) else ["kept"])
def work(request, queue, monkeypatch):
    """Sends events, and runs the command until the queue is empty."""

    def work(handler, events=1, **options):
        for _ in range(events):
            queue.send()

        worker = Consumer(postbox.django.database(), queue.name, concurrency=1, **options)
        worker.fallback(handler)
        monkeypatch.setitem(globals(), "worker", worker)
        call_command("postbox_worker", f"{__name__}.worker", "--until-empty")

    connection.close()
    if request.param == "pooled":
        monkeypatch.setitem(connection.settings_dict["OPTIONS"], "pool", {"min_size": 1, "max_size": 1})

    yield work
    if request.param == "pooled":
        connection.close_pool()


def insert():
    connection.cursor().execute("INSERT INTO effect SELECT count(*) FROM effect")


def test_a_lost_connection_of_another_alias_fails_only_one_event(work, queue):
    statements = iter(["SELECT pg_terminate_backend(pg_backend_pid())"])

    def handler(tx, event):
        connections["replica"].cursor().execute(next(statements, "SELECT 1"))
        insert()

    work(handler, events=8)
    assert counts(queue.db) == (7, 0)


def test_callbacks_use_the_database_after_the_commit(work, queue):
    work(lambda tx, event: transaction.on_commit(insert))
    assert (counts(queue.db), queue.is_dead()) == ((1, 0), None)


def test_a_failed_callback_spares_the_batchs_other_events(work, queue, caplog):
    ids = []

    def handler(tx, event):
        transaction.on_commit(insert if ids else lambda: 1 / 0)
        ids.append(event.event_id)

    work(handler, events=3, batch=3)
    assert counts(queue.db) == (2, 0)
    assert [event_id in caplog.text for event_id in ids] == [True, False, False]
    assert [record.exc_info[0] for record in caplog.records if record.levelname == "ERROR"] == [ZeroDivisionError]


def test_the_command_prints_the_reason_of_a_pause(work, queue, capsys):
    def handler(tx, event):
        insert()
        raise PauseConsumer(timedelta(hours=1), "the bank is down")

    work(handler, events=2)
    assert capsys.readouterr().out == "A handler has paused the consumer: the bank is down\n"
    assert (counts(queue.db), queue.is_dead()) == ((0, 0), None)


def test_a_handler_that_marks_a_rollback_fails(work, queue):
    work(lambda tx, event: transaction.set_rollback(True))
    assert "marked for rollback" in queue.is_dead()[0]


def test_a_cancelled_handler_does_not_reconnect(work, queue):
    released = threading.Event()
    result = Future()

    def handler(tx, event):
        released.wait()
        try:
            result.set_result(insert())
        except Exception as error:
            result.set_exception(error)

    work(handler, timeout=timedelta(seconds=1))
    released.set()
    assert result.exception(DEADLINE_S)
    assert ("timeout" in queue.is_dead()[0], counts(queue.db)) == (True, (0, 0))


def test_the_command_declares_the_consumer(work, queue):
    work(lambda tx, event: insert(), retry=RetryPolicy(attempts_max=7))

    attempts = "SELECT options::jsonb -> 'attempts_max' FROM postbox.queue_declaration WHERE consumer = %s"
    stored = queue.db.execute(attempts, [queue.name])
    assert (stored.fetchone(), counts(queue.db)) == ((7,), (1, 0))

    with pytest.raises(CommandError, match="attempts_max must be"):
        work(lambda tx, event: insert(), retry=RetryPolicy(attempts_max=0))


@pytest.mark.parametrize("path", ["absent.worker", f"{__name__}.insert"])
def test_the_command_needs_a_consumer(path):
    with pytest.raises(CommandError, match="hint"):
        call_command("postbox_worker", path)


def test_a_write_through_another_alias_of_the_database_is_refused(work, queue):
    work(lambda tx, event: connections["replica"].cursor().execute("INSERT INTO effect VALUES (1)"))
    assert f"beside its transaction at {__file__}" in queue.is_dead()[0]


def test_a_slot_keeps_its_thread_after_a_lost_connection(work, queue):
    threads = set()
    statements = iter(["SELECT pg_terminate_backend(pg_backend_pid())"])

    def handler(tx, event):
        threads.add(threading.current_thread())
        tx.cursor().execute(next(statements, "SELECT 1"))
        insert()

    work(handler, events=4)
    assert (len(threads), counts(queue.db)) == (1, (3, 0))


def test_both_kinds_of_handler_use_the_orm_in_one_slot(queue):
    worker = Consumer(postbox.django.database(), queue.name, concurrency=1)
    worker.on("raw")(lambda tx, event: insert())
    worker.on("call", without_transaction=True)(lambda event: insert())
    for event_type in ["raw", "call"] * 2:
        queue.send(event_type)

    worker.run(until_empty=True)
    assert counts(queue.db) == (4, 0)
