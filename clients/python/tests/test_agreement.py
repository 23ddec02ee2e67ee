"""The test helpers pass and fail the same events as a running consumer."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

import django.db
import psycopg
import pytest
from django.db.transaction import atomic, set_rollback
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import scoped_session, sessionmaker

import postbox.django
import postbox.psycopg
import postbox.sqlalchemy
from conftest import counts, with_driver
from postbox import AsyncConsumer, AsyncOutbox, Consumer, Event, Outbox, PostboxError, RetryPolicy, TypedEvent
from postbox.testing import AsyncTestRelay, TestRelay, handle

INSERT = "INSERT INTO effect VALUES (1)"
RAW = Event("order", 1, "raw")
urlpatterns = []


@dataclass
class Typed(TypedEvent, event_type="raw", aggregate_type="order", aggregate_id="id"):
    id: int


class Psycopg:
    """An application's database, and a test's transaction on that database."""

    def __init__(self, request):
        self._url = request.getfixturevalue("url")
        self.database = postbox.psycopg.database(self._url)

    def in_test(self, test):
        with psycopg.connect(self._url) as tx, tx.transaction(force_rollback=True):
            test(tx)

    def execute(self, tx, sql):
        tx.cursor().execute(sql)

    def write_beside(self):
        with psycopg.connect(self._url) as other, other.transaction():
            Outbox().publish(other, Event("order", 1, "billed"))


class SQLAlchemy:
    def __init__(self, request):
        self._sessions = sessionmaker(request.getfixturevalue("engine"))
        self.database = postbox.sqlalchemy.database(self._sessions)

    def in_test(self, test):
        with self._sessions() as tx:
            tx.begin()
            test(tx)

    def execute(self, tx, sql):
        tx.execute(text(sql))

    def write_beside(self):
        with self._sessions.begin() as other:
            other.execute(text(INSERT))


class Django(Psycopg):
    def __init__(self, request):
        request.getfixturevalue("django_site")
        self.database = postbox.django.database()

    def in_test(self, test):
        with atomic():
            test(django.db.connection)
            set_rollback(True)

    def write_beside(self):
        django.db.connections["replica"].cursor().execute(INSERT)


@pytest.fixture(params=[Psycopg, SQLAlchemy, Django])
def app(request):
    return request.param(request)


def swallow_a_write_beside(app, tx):
    with suppress(PostboxError):
        app.write_beside()


def write_outside(app, tx):
    with postbox.outside_transaction():
        app.write_beside()


def raw(handler, **options):
    return lambda consumer, app: consumer.on("raw", **options)(lambda tx, event: handler(app, tx))


# Each case registers a handler for the event `RAW`, and says whether the event then fails.
CASES = {
    "a write in the transaction": (raw(lambda app, tx: app.execute(tx, INSERT)), False),
    "a type without a handler": (lambda consumer, app: consumer.on("other")(print), False),
    "an intended write outside": (raw(write_outside), False),
    "an unknown version": (raw(print, schema_version=2), True),
    "a payload that does not fit": (lambda consumer, app: consumer.on(Typed)(print), True),
    "a write beside the transaction": (raw(lambda app, tx: app.write_beside()), True),
    "a swallowed refusal": (raw(swallow_a_write_beside), True),
    "a call of commit": (raw(lambda app, tx: tx.commit()), True),
    "a COMMIT statement": (raw(lambda app, tx: app.execute(tx, "COMMIT")), True),
    "a violated deferred constraint": (raw(lambda app, tx: app.execute(tx, f"{INSERT}, (1)")), True),
}


def drain(worker, tx):
    relay = TestRelay(tx, worker)
    Outbox().publish(tx, RAW)
    relay.drain()


def fails(app, test):
    try:
        app.in_test(test)
    except Exception:
        return True
    return False


@pytest.mark.parametrize("case", CASES)
def test_the_helpers_and_production_agree(case, app, queue):
    register, must_fail = CASES[case]
    consumer = Consumer(app.database, queue.name, retry=RetryPolicy(attempts_max=1))
    register(consumer, app)

    assert fails(app, lambda tx: drain(consumer, tx)) == must_fail
    queue.db.execute("DELETE FROM effect")

    assert fails(app, lambda tx: (app.execute(tx, "SELECT 1"), handle(consumer, tx, RAW))) == must_fail
    queue.db.execute("DELETE FROM effect")
    queue.db.execute("DELETE FROM postbox.outbox")  # the run would wait for a relay to deliver these events

    queue.send()
    consumer.run(until_empty=True)
    errors = queue.db.execute("SELECT error IS NOT NULL FROM postbox.queue WHERE consumer = %s", [queue.name])
    assert errors.fetchall() == ([(True,)] if must_fail else [])


def test_a_scoped_session_is_not_beside_the_transaction(engine, db):
    session = scoped_session(sessionmaker(engine))
    consumer = Consumer(postbox.sqlalchemy.database(session), "billing")
    consumer.on("raw")(lambda tx, event: session.execute(text(INSERT)))

    session.begin()
    drain(consumer, session)
    assert session.scalar(text("SELECT count(*) FROM effect")) == 1
    session.remove()


def test_the_async_relay_refuses_a_write_through_the_pool(url, db):
    sessions = async_sessionmaker(create_async_engine(with_driver(url, "asyncpg"), poolclass=NullPool))
    consumer = AsyncConsumer(postbox.sqlalchemy.async_database(sessions), "billing")

    @consumer.on("raw")
    async def bill(tx, event):
        await AsyncOutbox().publish(tx, Event("order", 1, "billed"))
        async with sessions.begin() as other:
            await other.execute(text(INSERT))

    async def main():
        async with sessions.begin() as tx:
            relay = await AsyncTestRelay.start(tx, consumer)
            await AsyncOutbox().publish(tx, RAW)
            await relay.drain()

    with pytest.raises(PostboxError, match="beside its transaction"):
        asyncio.run(main())
    assert counts(db) == (0, 0)


def test_a_chain_of_events_passes_with_commit_order_on(empty_url):
    engine = create_engine(with_driver(empty_url, "psycopg"), poolclass=NullPool)
    consumer = Consumer(postbox.sqlalchemy.database(engine), "billing")
    consumer.on("raw")(lambda tx, event: Outbox().publish(tx, Event("order", 1, "billed")))
    consumer.on("billed")(lambda tx, event: None)

    with psycopg.connect(empty_url) as connection:
        connection.execute(postbox.setup_sql("postgres"))

    with engine.begin() as tx:
        relay = TestRelay(tx, consumer)
        Outbox().publish(tx, RAW)
        assert [event.event_type for event in relay.drain()] == ["raw", "billed"]
