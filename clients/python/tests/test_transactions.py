"""Mistakes in the use of a driver must be loud, and must never commit data without its event."""

import asyncio
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta

import asyncpg
import psycopg
import pytest
from psycopg.rows import dict_row
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from conftest import counts, with_driver
from postbox import AsyncInbox, AsyncOutbox, Event, InvalidEvent, NotInTransaction, Outbox, correlate, schema_sql
from postbox.testing import published, published_async

EVENT = Event("order", 1, "order.placed", {"total": 10})
INSERT = "INSERT INTO effect VALUES (1)"


@asynccontextmanager
async def writing(kind, url):
    """An async transaction that has written one effect."""
    if kind == "psycopg":
        async with await psycopg.AsyncConnection.connect(url) as tx, tx.transaction():
            await tx.execute(INSERT)
            yield tx
    elif kind == "asyncpg":
        async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as tx, tx.transaction():
            await tx.execute(INSERT)
            yield tx
    else:
        shape, driver = kind.split()
        engine = create_async_engine(with_driver(url, driver))
        try:
            async with AsyncSession(engine) if shape == "session" else engine.connect() as tx, tx.begin():
                await tx.execute(text(INSERT))
                yield tx
        finally:
            await engine.dispose()


each_async = pytest.mark.parametrize(
    "kind", ["psycopg", "asyncpg", "session asyncpg", "connection asyncpg", "connection psycopg"]
)


@each_async
def test_a_forgotten_await_fails_the_commit(kind, url, db, caplog):
    reached = []

    async def place():
        async with writing(kind, url) as tx:
            AsyncOutbox().publish(tx, EVENT)
            reached.append("the commit")

    with pytest.raises(Exception):  # noqa: B017 - each driver has its own
        asyncio.run(place())
    assert (reached, counts(db)) == (["the commit"], (0, 0))
    assert "add `await`" in caplog.text


@each_async
def test_a_call_is_an_ordinary_coroutine(kind, url, db):
    async def place():
        async with writing(kind, url) as tx:
            first = await asyncio.create_task(AsyncOutbox().publish(tx, EVENT))
            cancelled = asyncio.create_task(AsyncOutbox().publish(tx, EVENT))
            cancelled.cancel()
            await asyncio.wait([cancelled])
            assert [event.event_id for event in await published_async(tx)] == [first]

    asyncio.run(place())
    assert counts(db) == (1, 1)


@pytest.mark.parametrize(
    "mistake",
    [
        lambda tx: Outbox().publish(tx, EVENT),
        lambda tx: bool(AsyncInbox("billing").once(tx, "1")),
        lambda tx: AsyncInbox("billing").in_order(tx, "order", 1, 1, "1") == "apply",
    ],
)
def test_other_forms_of_a_missing_await_raise(mistake, url, db):
    async def place():
        async with writing("psycopg", url) as tx:
            mistake(tx)

    with pytest.raises(TypeError):
        asyncio.run(place())
    assert counts(db) == (0, 0)


def test_publishing_after_the_commit_is_refused(url):
    Outbox()  # an application creates its outbox at the start
    with psycopg.connect(url) as connection, Session(create_engine(with_driver(url, "psycopg"))) as session:
        for tx, sql in [(connection, "SELECT 1"), (session, text("SELECT 1"))]:
            tx.execute(sql)
            tx.commit()
            with pytest.raises(NotInTransaction):
                Outbox().publish(tx, EVENT)


def test_sqlites_own_autocommit_is_refused_until_a_transaction_begins():
    engine = create_engine("sqlite://", connect_args={"autocommit": True})
    with engine.begin() as tx:
        tx.connection.executescript(schema_sql("sqlite", "outbox"))
        with pytest.raises(NotInTransaction):
            Outbox().publish(tx, EVENT)

        tx.exec_driver_sql("BEGIN IMMEDIATE")
        Outbox().publish(tx, EVENT)
    engine.dispose()


def test_sqlalchemys_autocommit_is_refused(url):
    engine = create_engine(with_driver(url, "psycopg"), isolation_level="AUTOCOMMIT")
    for block in [engine.begin(), sessionmaker(engine).begin()]:
        with block as tx, pytest.raises(NotInTransaction):
            Outbox().publish(tx, EVENT)


def test_a_session_locks_its_rows_before_the_event(url, db):
    class Base(DeclarativeBase):
        pass

    class Effect(Base):
        __tablename__ = "effect"
        id: Mapped[int] = mapped_column(primary_key=True)

    session = scoped_session(sessionmaker(create_engine(with_driver(url, "psycopg")), autoflush=False))
    session.add(Effect(id=1))
    Outbox().publish(session, EVENT)
    assert not session.new
    session.commit()
    assert counts(db) == (1, 1)


@pytest.mark.parametrize("cursor_factory", [psycopg.ClientCursor, psycopg.Cursor, getattr(psycopg, "RawCursor", None)])
def test_psycopgs_factories_and_pipelines_change_nothing(cursor_factory, url):
    with psycopg.connect(url, autocommit=True, cursor_factory=cursor_factory, row_factory=dict_row) as tx:
        with tx.pipeline():
            tx.execute("SELECT 1")
            with pytest.raises(NotInTransaction):
                Outbox().publish(tx, EVENT)
            with tx.transaction(force_rollback=True), correlate("req-7"):
                tx.execute("SELECT 1")
                event_id = Outbox().publish(tx, Event("order", 1, "order.placed", aggregate_seq=-(2**63)))
                [event] = published(tx)
    assert (event.event_id, event.aggregate_seq, event.headers) == (event_id, -(2**63), {"correlation_id": "req-7"})


def test_an_absolute_time_is_stored(db):
    at = datetime(2100, 1, 2, 3, 4, 5, 6, UTC)
    event = Event("order", 1, "order.placed", available_at=at)
    with db.transaction():
        Outbox().publish(db, event)
        Outbox().publish_all(db, [event, event])
    assert db.execute("SELECT available_at FROM postbox.outbox").fetchall() == [(at,)] * 3


@pytest.mark.parametrize(
    "fields",
    [
        {"aggregate_id": None},
        {"payload": {"a": float("nan")}},
        {"payload": datetime.now(UTC)},
        {"payload": "\ud800"},
        {"headers": {"tenant": 7}},
        {"aggregate_seq": 2**63},
        {"available_at": datetime(2100, 1, 1)},
        {"available_at": datetime.now(UTC), "delay": timedelta(1)},
    ],
)
def test_pythons_own_bad_values_are_refused(fields, db):
    with db.transaction(), pytest.raises(InvalidEvent):
        Outbox().publish(db, Event(**{"aggregate_type": "order", "aggregate_id": 1, "event_type": "placed", **fields}))


def test_the_library_needs_no_other_package_and_still_continues_a_trace():
    program = """
import sqlite3, sys
sys.modules["opentelemetry"] = None
import postbox, postbox.asgi, postbox.testing, postbox.pymysql
assert not {"psycopg", "sqlalchemy", "django", "pydantic", "pymysql", "pymongo"} & set(sys.modules)
tx = sqlite3.connect(":memory:")
tx.executescript("BEGIN;" + postbox.schema_sql("sqlite", "outbox"))
worker = postbox.Consumer(postbox.pymysql.database(None), "billing")
worker.fallback(lambda tx, event: postbox.Outbox().publish(tx, postbox.Event("a", 1, "b")))
postbox.testing.handle(worker, tx, postbox.Event("a", 1, "b", headers={"traceparent": "00-1"}))
assert tx.execute("SELECT headers FROM postbox_outbox").fetchall() == [('{"traceparent":"00-1"}',)]
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("ending", ["close", "commit", "rollback", "exception"])
def test_a_session_that_is_closed_with_events_is_reported(url, db, caplog, ending):
    with suppress(KeyError), Session(create_engine(with_driver(url, "psycopg"))) as session:
        session.execute(text("SELECT 1"))  # as reading an attribute after a commit does
        Outbox().publish(session, EVENT)
        session.begin_nested().commit()
        if ending == "exception":
            raise KeyError
        getattr(session, ending)()
    assert ("closed without a commit" in caplog.text) == (ending == "close")
