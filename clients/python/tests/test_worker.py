"""What a Python handler can do to its transaction, and how a worker starts and stops."""

import asyncio
import signal
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import timedelta

import asyncpg
import psycopg
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker

import postbox.asyncpg
import postbox.psycopg
import postbox.sqlalchemy
import postbox.testing
from conftest import DEADLINE_S, counts, until, with_driver
from postbox import AsyncOutbox, AsyncWorker, Event, NotInstalled, Worker

INSERT = "INSERT INTO effect VALUES (1)"
ENQUEUE = """SELECT postbox.queue_enqueue(%s, NULL, 1, ARRAY[gen_random_uuid()], ARRAY[gen_random_uuid()], '{new}',
  '{NULL}', '{order}', '{raw}', '{order}', '{1}', '{NULL}', '{1}', '{application/json}', ARRAY['{}'::json], '{NULL}')"""


class Queue:
    """A new consumer with one attempt and a lease that outlasts the test."""

    def __init__(self, db):
        self.db, self.name = db, uuid.uuid4().hex
        db.execute("INSERT INTO postbox.queue_consumer VALUES (%s, 1, 0, 0, 3600000, true)", [self.name])
        db.execute("INSERT INTO postbox.queue_receiver (consumer) VALUES (%s)", [self.name])

    def send(self):
        self.db.execute(ENQUEUE, [self.name])

    def is_dead(self):
        sql = "SELECT error FROM postbox.queue_event WHERE consumer = %s AND state = 'dead'"
        return self.db.execute(sql, [self.name]).fetchone()


@pytest.fixture
def queue(db):
    return Queue(db)


@contextmanager
def running(worker):
    with ThreadPoolExecutor() as threads:
        run = threads.submit(lambda: asyncio.run(worker.run()) if isinstance(worker, AsyncWorker) else worker.run())
        try:
            yield
        finally:
            worker.stop()
            run.result()


def assert_fails_without_effect(queue, worker, handler):
    worker.on("raw")(handler)
    queue.send()
    with running(worker):
        until(queue.is_dead)
    assert counts(queue.db) == (0, 0)


def swallows_an_error(tx, event):
    tx.execute(INSERT)
    with suppress(psycopg.Error):
        tx.execute("SELECT 1 / 0")


def starts_over(tx, event):
    tx.execute("ROLLBACK AND CHAIN")
    tx.execute(INSERT)


def raises_rollback(tx, event):
    tx.execute(INSERT)
    raise psycopg.Rollback


def yields(tx, event):
    yield tx.execute(INSERT)


@pytest.mark.parametrize("handler", [swallows_an_error, starts_over, raises_rollback, yields])
def test_a_handler_that_only_seems_to_succeed_fails(handler, queue, url):
    assert_fails_without_effect(queue, Worker(postbox.psycopg.database(url), queue.name), handler)


@pytest.mark.parametrize("has_session", [True, False])
@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_sqlalchemys_handlers_cannot_end_the_transaction(has_session, ending, queue, url):
    def handler(tx, event):
        tx.execute(text(INSERT))
        with suppress(Exception):
            getattr(tx, ending)()
        with suppress(Exception):
            tx.execute(text(INSERT))

    engine = create_engine(with_driver(url, "psycopg"))
    database = postbox.sqlalchemy.database(sessionmaker(engine) if has_session else engine)
    assert_fails_without_effect(queue, Worker(database, queue.name), handler)


def test_savepoints_are_allowed(queue, url):
    worker = Worker(postbox.sqlalchemy.database(sessionmaker(create_engine(with_driver(url, "psycopg")))), queue.name)

    @worker.fallback
    def handler(session, event):
        with session.begin_nested():
            session.execute(text(INSERT))

    queue.send()
    with running(worker):
        until(lambda: counts(queue.db) == (1, 0))


def test_an_unknown_version_does_not_reach_the_fallback(url):
    engine, others = create_engine(with_driver(url, "psycopg")), []
    worker = Worker(postbox.sqlalchemy.database(engine), "billing")
    worker.on("known", schema_version=2)(lambda tx, event: None)
    worker.fallback(lambda tx, event: others.append(event.event_type))
    with engine.begin() as tx:
        postbox.testing.handle(worker, tx, Event("order", 1, "other"))
        with pytest.raises(LookupError, match="no handler"):
            postbox.testing.handle(worker, tx, Event("order", 1, "known"))
    assert others == ["other"]


async def forgets_to_await(tx, event):
    await tx.execute(INSERT)
    _event_id = AsyncOutbox().publish(tx, Event("invoice", 1, "invoice.sent"))


async def awaits_a_cancelled_task(tx, event):
    await tx.execute(INSERT)
    future = asyncio.Future()
    future.cancel()
    await future


@pytest.mark.parametrize("handler", [forgets_to_await, awaits_a_cancelled_task, lambda tx, event: None])
def test_an_async_handler_that_leaves_work_undone_fails(handler, queue, url):
    assert_fails_without_effect(queue, AsyncWorker(postbox.psycopg.async_database(url), queue.name), handler)


def test_mistakes_in_the_setup_raise_at_once(url):
    worker = Worker(postbox.psycopg.database(url), "billing", schema="absent")
    worker.on("raw")(yields)
    with pytest.raises(ValueError, match="already"):
        worker.on("raw")(yields)
    with pytest.raises(TypeError, match="AsyncWorker"):
        worker.fallback(forgets_to_await)
    with pytest.raises(TypeError, match="async_database"):
        AsyncWorker(postbox.psycopg.database(url), "billing")
    with pytest.raises(NotInstalled, match="postbox migrate queue"):
        worker.run()


def test_a_signal_lets_the_handler_finish(queue, url):
    worker = Worker(postbox.psycopg.database(url), queue.name)

    @worker.fallback
    def handler(tx, event):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        tx.execute(INSERT)

    queue.send()
    worker.run(signals=True)
    assert (counts(queue.db), signal.getsignal(signal.SIGTERM)) == ((1, 0), signal.SIG_DFL)


def test_cancelling_lets_the_handler_finish(queue, url):
    async def main():
        async with asyncpg.create_pool(url, min_size=1, max_size=1) as pool:
            worker = AsyncWorker(postbox.asyncpg.async_database(pool.acquire), queue.name)

            @worker.fallback
            async def handler(tx, event):
                run.cancel()
                await tx.execute(INSERT)

            run = asyncio.create_task(worker.run())
            await asyncio.wait([run], timeout=DEADLINE_S)
            assert run.cancelled()

    queue.send()
    asyncio.run(main())
    assert counts(queue.db) == (1, 0)


def test_a_notification_ends_the_wait_and_the_pool_gets_a_clean_connection(queue, url, monkeypatch):
    monkeypatch.setattr("postbox._loop.IDLE_MIN_S", 3600)
    has_looked = "SELECT 1 FROM pg_stat_activity WHERE application_name = %s AND state = 'idle' AND query = 'COMMIT'"
    with ConnectionPool(url, min_size=1, max_size=1, kwargs={"application_name": queue.name}, open=True) as pool:
        worker = Worker(postbox.psycopg.database(pool.connection), queue.name, poll_interval=timedelta(hours=1))
        worker.fallback(lambda tx, event: tx.execute("INSERT INTO effect SELECT count(*) FROM effect").close())
        with running(worker):
            for number in [1, 2, 3]:
                until(lambda: queue.db.execute(has_looked, [queue.name]).fetchone())
                queue.send()
                until(lambda number=number: counts(queue.db)[0] == number)
        with pool.connection() as connection:
            assert connection.execute("SELECT pg_listening_channels()").fetchall() == []
