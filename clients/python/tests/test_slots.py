"""The threads and connections of a worker's slots, and what applications wrap around them."""

import asyncio
import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import cache

import psycopg
import pytest
import wrapt
from psycopg_pool import ConnectionPool
from sqlalchemy import NullPool, StaticPool, create_engine
from sqlalchemy.event import listens_for

import postbox.sqlalchemy
from conftest import Queue, counts, until, with_driver
from postbox import AsyncConsumer, Consumer, NotInTransaction, PostboxError
from postbox._database import Pool
from postbox._versions import private
from postbox._worker.dispatcher import Dispatcher
from postbox._worker.turns import turns_of
from postbox.psycopg import async_database, database

INSERT = "INSERT INTO effect SELECT count(*) FROM effect"


def test_a_slot_keeps_its_plain_thread_even_after_a_lost_connection(queue, url):
    lookup = cache(lambda: sqlite3.connect(":memory:"))
    statements = iter([INSERT, "SELECT pg_terminate_backend(pg_backend_pid())"])

    def handler(tx, event):
        lookup().execute("SELECT 1")
        asyncio.run(asyncio.sleep(0))  # fails under a running loop
        tx.execute(next(statements, INSERT))

    queue.drain(database(url), handler, events=10)
    assert counts(queue.db) == (9, 0)


@pytest.mark.parametrize("kind", ["static pool", "function"])
def test_a_heartbeat_never_shares_the_handlers_connection(kind, queue, url, monkeypatch):
    monkeypatch.setattr("postbox._worker.dispatcher._HEARTBEAT_S", 0.01)
    engine = create_engine(with_driver(url, "psycopg"), poolclass=StaticPool)
    queue.allow_attempts(2)
    is_calling = threading.Event()

    async def call(dispatcher, real=Dispatcher._call):
        is_calling.set()
        await real(dispatcher)
        is_calling.clear()

    monkeypatch.setattr(Dispatcher, "_call", call)

    def handler(tx, event):
        execute = tx.execute if kind == "function" else tx.exec_driver_sql
        execute(INSERT)
        until(is_calling.is_set)
        execute("SELECT 1")
        assert event.attempts

    with psycopg.connect(url) as only:
        source = database(lambda: nullcontext(only)) if kind == "function" else postbox.sqlalchemy.database(engine)
        queue.drain(source, handler, events=2)

    engine.dispose()
    assert (counts(queue.db), queue.is_dead()) == ((2, 0), None)


def test_the_first_handler_waits_until_a_static_pool_has_its_connection_back(queue, url):
    engine = create_engine(with_driver(url, "psycopg"), poolclass=StaticPool)
    turns = turns_of(Pool(engine.pool, 1))
    has_written = threading.Event()
    is_reset = threading.Event()

    @listens_for(engine, "reset", once=True)
    def reset_late(connection, _record, _state):
        until(lambda: turns.is_contended or has_written.is_set())
        connection.rollback()
        is_reset.set()

    def handler(tx, event):
        tx.exec_driver_sql(INSERT)
        has_written.set()
        until(is_reset.is_set)

    queue.drain(postbox.sqlalchemy.database(engine), handler)

    engine.dispose()
    assert (counts(queue.db), queue.is_dead()) == ((1, 0), None)


def test_slots_share_the_connection_of_an_unknown_pool(queue, url):
    only = threading.Lock()

    @contextmanager
    def connect():
        with only, psycopg.connect(url) as connection:
            yield connection

    queue.drain(database(connect), lambda tx, event: tx.execute(INSERT), events=2)
    assert counts(queue.db) == (2, 0)


@pytest.mark.parametrize("connections_max", [1, 3])
def test_slots_share_their_connections_after_a_refusal(connections_max: int, queue: Queue, url: str) -> None:
    allowed = threading.Semaphore(connections_max)
    refusals = []

    @contextmanager
    def connect() -> Iterator[psycopg.Connection]:
        if not allowed.acquire(blocking=False):
            refusals.append(True)
            raise psycopg.OperationalError("too many connections")
        try:
            with psycopg.connect(url) as connection:
                yield connection
        finally:
            allowed.release()

    def handler(tx, event):
        until(lambda: refusals)  # the first handlers keep their connections until the limit is reached
        tx.execute("INSERT INTO effect SELECT txid_current() % 1000000")

    queue.drain(database(connect), handler, events=20, concurrency=8)
    assert counts(queue.db) == (20, 0)


def test_a_slot_that_is_refused_between_two_events_asks_again(
    queue: Queue, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    engine = create_engine(with_driver(url, "psycopg"), poolclass=NullPool)
    refusing_threads = []

    @listens_for(engine, "do_connect")
    def refuse_once(*_: object) -> None:
        if threading.current_thread() in refusing_threads:
            refusing_threads.clear()
            raise psycopg.OperationalError("too many connections")

    def handler(tx, event):
        tx.exec_driver_sql(INSERT)
        refusing_threads.append(threading.current_thread())

    queue.drain(postbox.sqlalchemy.database(engine), handler, events=20)
    assert counts(queue.db) == (20, 0)
    assert "cannot begin" not in caplog.text


def test_the_workers_of_one_pool_leave_a_connection_for_reads(db, url, caplog):
    reads = []

    def handler(tx, event):
        until(lambda: "wait for a pool of 4" in caplog.text)
        with pool.connection() as other:
            reads.append(other.execute("SELECT 1").fetchone())

    def work(queue):
        queue.drain(database(pool.connection), handler, events=4, concurrency=2)

    with ConnectionPool(url, min_size=4, open=True) as pool, ThreadPoolExecutor() as threads:
        list(threads.map(work, [Queue(db), Queue(db)]))
    assert len(reads) == 8


def test_a_tracers_proxy_sees_the_statements_and_dies_after_a_failure(queue, url, caplog):
    traced = []
    failed = []

    class Traced(wrapt.ObjectProxy):
        def execute(self, sql):
            traced.append(sql)
            return self.__wrapped__.execute(sql)

        def commit(self):
            self.__wrapped__.commit()

    @contextmanager
    def connect():
        with psycopg.connect(url) as connection:
            yield Traced(connection)

    def handler(tx, event):
        tx.execute(INSERT)
        if not failed:
            failed.append(tx)
            tx.commit()
        assert failed[0].closed

    queue.drain(database(connect), handler, events=3)
    assert (traced, counts(queue.db), len(caplog.records)) == ([INSERT] * 3, (2, 0), 1)


def test_a_handler_may_wrap_a_method_of_its_connection(queue, url):
    def handler(tx, event):
        execute = tx.execute
        tx.execute = lambda sql: execute(f"/* billing */ {sql}")
        tx.execute(INSERT)

    queue.drain(database(url), handler, events=3)
    assert counts(queue.db) == (3, 0)


def test_a_forgotten_task_that_is_refused_before_the_commit_fails_the_event(queue, url, caplog):
    tasks = []

    async def write(tx):
        with suppress(NotInTransaction):
            await tx.execute(INSERT)

    async def handler(tx, event):
        await write(tx)
        tasks.append(asyncio.create_task(write(tx)))

    asyncio.run(queue.drain(async_database(url), handler))
    assert (counts(queue.db), "is over" in queue.is_dead()[0]) == ((0, 0), True)
    assert f"the statement at {__file__}" in caplog.text


def test_the_deadlines_of_a_handler_and_a_shutdown_can_be_turned_off(queue, url):
    worker = AsyncConsumer(
        async_database(url), queue.name, timeout=None, shutdown_timeout=None, statement_timeout=timedelta(days=1)
    )

    async def run_ready_tasks():
        for _ in range(100):
            await asyncio.sleep(0)  # one iteration of the event loop

    @worker.fallback
    async def handler(tx, event):
        worker.stop()
        await tx.execute(INSERT)
        await run_ready_tasks()

        loop = asyncio.get_running_loop()
        loop.time = lambda real=loop.time: real() + 3600
        await run_ready_tasks()

    queue.send()
    asyncio.run(worker.run())
    assert counts(queue.db) == (1, 0)


def test_a_handler_that_returns_after_its_timeout_commits_nothing_and_starts_no_further_lease(queue, url):
    calls = []

    def handler(tx, event):
        calls.append(threading.current_thread())
        tx.execute(INSERT)
        if len(calls) == 20:  # by now, the worker takes leases ahead
            postbox.cancellation().wait()

    queue.drain(database(url), handler, events=40, timeout=timedelta(seconds=3))

    assert (len(calls), counts(queue.db), "timeout" in queue.is_dead()[0]) == (40, (39, 0), True)
    assert calls[19] not in calls[20:]


@pytest.mark.parametrize("divisor", [1, 0], ids=["succeeds", "fails"])
def test_a_worker_stops_during_an_outage_and_logs_what_it_could_not_store(divisor, queue, url, caplog):
    with ConnectionPool(url, min_size=2, open=True) as pool:
        worker = Consumer(database(pool.connection), queue.name, statement_timeout=timedelta(seconds=1))

        @worker.on("raw", without_transaction=True)
        def handler(event):
            pool.close()
            worker.stop()
            divmod(1, divisor)

        queue.send()
        worker.run()

    assert ("are not stored" in caplog.text, "ZeroDivisionError" in caplog.text) == (True, divisor == 0)


def test_a_handler_without_a_transaction_is_refused_in_a_batch():
    with pytest.raises(ValueError, match="batch"):
        Consumer(database("unused"), "mail", batch=2).on("raw", without_transaction=True)


def test_a_missing_private_member_is_named():
    with pytest.raises(PostboxError, match="asyncpg lacks `_holder`.* from 0.30 to"):
        private("asyncpg", object(), "_holder")
