"""The test helpers, on every kind of connection."""

import asyncio
import sqlite3
import uuid
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock, MagicMock, call

import asyncpg
import django.db
import psycopg
import pytest
from django.db.transaction import atomic
from django.test.utils import CaptureQueriesContext
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import postbox.psycopg
from conftest import counts, mysql_database, with_driver
from postbox import AsyncConsumer, AsyncOutbox, Consumer, Event, Outbox, PostboxError
from postbox.testing import AsyncTestRelay, TestRelay, handle, handle_async

DATABASE = postbox.psycopg.database("unused")
ASYNC_DATABASE = postbox.psycopg.async_database("unused")
HOUR = timedelta(hours=1)
urlpatterns = []


def order(event_type, **options):
    return Event("order", "📦", event_type, {"total": 10}, **options)


def types(events):
    return [event.event_type for event in events]


@pytest.fixture(params=["psycopg", "sqlalchemy", "django", "pymysql", "sqlite3"])
def driver(request):
    """A connection, its schema, and the functions that begin and commit."""
    fixture = request.getfixturevalue
    match request.param:
        case "psycopg":
            with closing(psycopg.connect(fixture("url"))) as tx:
                yield tx, "postbox", lambda: tx.execute("SELECT 1"), tx.commit
        case "sqlalchemy":
            with Session(fixture("engine")) as tx:
                yield tx, "postbox", tx.begin, tx.commit
        case "django":
            fixture("django_site")
            with ExitStack() as stack:
                yield django.db.connection, "postbox", lambda: stack.enter_context(atomic()), stack.close
        case "pymysql":
            with mysql_database("outbox") as (_, schema, connect), connect() as tx:
                yield tx, schema, tx.begin, tx.commit
        case "sqlite3":
            with closing(sqlite3.connect(":memory:")) as tx:
                tx.executescript(postbox.schema_sql("sqlite", "outbox"))
                yield tx, "postbox", lambda: tx.execute("BEGIN"), tx.commit


@pytest.mark.parametrize("commits", [False, True])
def test_the_relay_follows_a_chain_through_a_failure_and_delays(commits, driver):
    tx, schema, begin, commit = driver
    outbox = Outbox(schema=schema)
    mails = []
    mail = Consumer(DATABASE, "mail", schema=schema)
    mail.on("placed", without_transaction=True)(mails.append)
    billing = Consumer(DATABASE, "billing")
    billing.on("reminded")(lambda tx, event: outbox.publish(tx, order("cancelled", delay=HOUR)))

    @billing.on("placed")
    def bill(tx, event):
        outbox.publish(tx, order("billed"))
        divmod(1, event.attempts)

    begin()
    outbox.publish(tx, order("earlier"))
    relay = TestRelay(tx, mail, billing)
    outbox.publish_all(tx, [order("reminded", delay=HOUR), order("placed")])
    if commits:
        commit()

    relay.advance(HOUR / 2)
    with pytest.raises(ZeroDivisionError):
        relay.drain()
    assert types(relay.drain()) == ["placed", "billed"]
    assert [(event.aggregate_id, event.json()) for event in mails] == [("📦", {"total": 10})]

    for expected in [["reminded"], [], ["cancelled"]]:
        relay.advance(HOUR / 2)
        assert types(relay.drain()) == expected


def test_the_relays_events_have_the_time_of_the_outbox(driver):
    tx, schema, begin, _ = driver
    is_sqlite = isinstance(tx, sqlite3.Connection)
    outbox = f"{schema}_outbox" if is_sqlite else f"{schema}.outbox"
    created_at = "1700000000123" if is_sqlite else "'2023-11-14 22:13:20.123'"

    begin()
    relay = TestRelay(tx, schema=schema)
    with closing((tx.connection().connection if isinstance(tx, Session) else tx).cursor()) as cursor:
        if schema == "postbox" and not is_sqlite:
            cursor.execute("SET LOCAL TimeZone = 'UTC'")
        cursor.execute(f"""
            INSERT INTO {outbox} (event_id, aggregate_type, aggregate_id, event_type, created_at)
            VALUES ('{uuid.uuid4()}', 'order', '1', 'placed', {created_at})""")

    [event] = relay.drain()
    assert (event.published_at, event.is_backfill) == (datetime(2023, 11, 14, 22, 13, 20, 123_000, UTC), False)


@pytest.mark.parametrize("kind", ["psycopg", "asyncpg", "sqlalchemy"])
def test_the_async_relay_drops_a_duplicate_and_commits_nothing(kind, url, db):
    worker = AsyncConsumer(ASYNC_DATABASE, "billing")
    worker.on("placed")(lambda tx, event: AsyncOutbox().publish(tx, order("billed", delay=HOUR)))

    async def begin():
        if kind == "sqlalchemy":
            tx = AsyncSession(create_async_engine(with_driver(url, "psycopg"), poolclass=NullPool))
            await tx.begin()
        elif kind == "asyncpg":
            tx = await asyncpg.connect(url)
            await tx.transaction().start()
        else:
            tx = await psycopg.AsyncConnection.connect(url)
            await tx.execute("SELECT 1")
        return tx

    async def main():
        tx = await begin()
        relay = await AsyncTestRelay.start(tx, worker)
        await AsyncOutbox().publish_all(tx, [order("placed", event_id=uuid.uuid4())] * 2)
        assert types(await relay.drain()) == ["placed"]

        await relay.advance(HOUR)
        assert types(await relay.drain()) == ["billed"]
        await tx.close()

    asyncio.run(main())
    assert counts(db) == (0, 0)


def test_a_loop_of_handlers_is_an_error(db, monkeypatch):
    monkeypatch.setattr("postbox._test_relay._EVENTS_MAX", 5)
    worker = Consumer(DATABASE, "echo")
    worker.fallback(lambda tx, event: Outbox().publish(tx, order("again")))
    relay = TestRelay(db, worker)

    with pytest.raises(PostboxError, match="loop"), db.transaction():
        Outbox().publish(db, order("placed"))
        relay.drain()


@pytest.mark.parametrize("spec", [None, psycopg.Connection, Session])
def test_a_mock_gets_only_the_handlers_calls(spec):
    worker = Consumer(DATABASE, "billing")
    worker.fallback(lambda tx, event: tx.execute("INSERT"))
    tx = MagicMock(spec)

    handle(worker, tx, order("placed"))
    assert tx.mock_calls == [call.execute("INSERT")]


def test_an_async_mock_gets_only_the_handlers_calls():
    worker = AsyncConsumer(ASYNC_DATABASE, "billing")
    worker.fallback(lambda tx, event: tx.execute("INSERT"))
    tx = AsyncMock(psycopg.AsyncConnection)

    asyncio.run(handle_async(worker, tx, order("placed")))
    assert tx.mock_calls == [call.execute("INSERT")]


def test_django_counts_only_the_handlers_queries(django_site):
    worker = Consumer(DATABASE, "billing")
    worker.fallback(lambda tx, event: tx.cursor().execute("SELECT 1"))

    with atomic(), CaptureQueriesContext(django.db.connection) as queries:
        handle(worker, django.db.connection, order("placed"))
    assert len(queries) == 1
