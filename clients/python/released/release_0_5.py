"""A program written against what release 0.5.0 (commit cefd6d5) added to the library. Never edit this file.

If it stops passing, or mypy rejects it, a change has broken users' programs. clients/README.md describes its database.
"""

import asyncio
import faulthandler
import os
from dataclasses import dataclass
from datetime import timedelta

import django
import psycopg
import sqlalchemy
from alembic.migration import MigrationContext
from alembic.operations import Operations
from django.conf import settings
from django.db import connections, migrations
from django.db.migrations.state import ProjectState
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from starlette.types import ASGIApp

import postbox
import postbox.alembic
import postbox.django
import postbox.psycopg
import postbox.sqlalchemy
from postbox.asgi import IdempotencyMiddleware
from postbox.testing import AsyncTestRelay, TestRelay

URL = os.environ["DATABASE_URL"]
DEADLINE = timedelta(minutes=3)  # long enough for a busy machine
HOUR = timedelta(hours=1)
RECORD = sqlalchemy.text("INSERT INTO effects (note) VALUES (:note)")

options = conninfo_to_dict(URL)
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": options["dbname"], "OPTIONS": options}}
)
django.setup()

engine = sqlalchemy.create_engine(URL.replace("postgres://", "postgresql+psycopg://"))


@dataclass
class OrderPlaced(postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: int
    total: int


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, but got {actual!r}")


def column(connection: psycopg.Connection, sql: str) -> list[object]:
    return [value for (value,) in connection.execute(sql)]


def types_of(events: list[postbox.ReceivedEvent]) -> list[str]:
    return [event.event_type for event in events]


def relay_in_a_test(connection: psycopg.Connection) -> None:
    """One worker's handler publishes a delayed event for the other."""
    shop = postbox.Worker(postbox.psycopg.database(URL), "shop")
    mail = postbox.Worker(postbox.psycopg.database(URL), "mail")
    reminded: list[str] = []

    @shop.on(OrderPlaced)
    def schedule(tx: psycopg.Connection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
        postbox.Outbox().publish(tx, postbox.Event("order", order.id, "order.reminded", delay=HOUR))

    @mail.on("order.reminded", without_transaction=True)
    def remind(event: postbox.ReceivedEvent) -> None:
        reminded.append(event.aggregate_id)

    with connection.transaction(force_rollback=True):
        relay = TestRelay(connection, shop, mail, schema="postbox")
        postbox.Outbox().publish(connection, OrderPlaced(7, 10))
        expect(types_of(relay.drain()), ["order.placed"])

        relay.advance(HOUR)
        expect(types_of(relay.drain()), ["order.reminded"])

    expect(reminded, ["7"])


async def relay_in_an_async_test() -> None:
    worker = postbox.AsyncWorker(
        postbox.psycopg.async_database(URL), "mail", strict=True, declare=True, retry=postbox.RetryPolicy()
    )
    totals: list[int] = []

    @worker.on(OrderPlaced, without_transaction=True)
    async def confirm(order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
        totals.append(order.total)

    async with await psycopg.AsyncConnection.connect(URL) as tx, tx.transaction(force_rollback=True):
        relay = await AsyncTestRelay.start(tx, worker, schema="postbox")
        await postbox.AsyncOutbox().publish(tx, postbox.Event.of(OrderPlaced(7, 10), delay=HOUR))
        expect(await relay.drain(), [])

        await relay.advance(HOUR)
        expect(types_of(await relay.drain()), ["order.placed"])

    expect(totals, [10])


def declared_consumer(connection: psycopg.Connection) -> None:
    """Of three events, the first is dead after two attempts, the second is ignored, and the third is applied."""
    retry = postbox.RetryPolicy(attempts_max=2, backoff=timedelta(milliseconds=10), backoff_max=HOUR, dead_blocks=False)
    worker = postbox.Worker(postbox.psycopg.database(URL), "mail", declare=True, retry=retry, shutdown_timeout=None)
    attempts: set[int] = set()

    @worker.on(OrderPlaced, without_transaction=True)
    def confirm(order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
        attempts.add(event.attempts)
        raise ConnectionError("the mail server is down")

    @worker.on("order.archived", schema_version=1, without_transaction=True)
    def finish(event: postbox.ReceivedEvent) -> None:
        worker.stop()

    worker.run(until_empty=True)  # declares the consumer before its events are published

    with postbox.correlate("req-1"), connection.transaction():
        postbox.Outbox().publish(connection, OrderPlaced(1, 10))
        postbox.Outbox().publish(connection, postbox.Event("order", 1, "order.reminded"))
        postbox.Outbox().publish(connection, postbox.Event("order", 1, "order.archived"))
    worker.run()

    dead = """
        SELECT event_type
        FROM postbox.queue_event
        WHERE consumer = 'mail' AND state = 'dead'"""
    expect(column(connection, dead), ["order.placed"])
    expect(attempts, {0, 1})


def strict_worker() -> None:
    """Bills the same three events. The first attempt fails, because it writes beside its transaction."""
    session = scoped_session(sessionmaker(engine))
    worker = postbox.Worker(postbox.sqlalchemy.database(session), "billing", strict=True)

    def record_separately(note: str) -> None:
        with engine.begin() as other:
            other.execute(RECORD, {"note": note})

    @worker.on(OrderPlaced)
    def bill(tx: Session, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
        session.execute(RECORD, {"note": f"billed {order.total}, attempts {event.attempts}"})
        if event.attempts == 0:
            record_separately("refused")

    @worker.on("order.reminded")
    def remind(tx: Session, event: postbox.ReceivedEvent) -> None:
        with postbox.outside_transaction():
            record_separately(f"reminded for {postbox.correlation_id()}, attempts {event.attempts}")

    @worker.on("order.archived", without_transaction=True)
    def skip(event: postbox.ReceivedEvent) -> None:
        record_separately(f"skipped {event.event_type}")
        worker.stop()

    worker.run()


def declarations_in_migrations(connection: psycopg.Connection) -> None:
    with engine.begin() as tx, Operations.context(MigrationContext.configure(tx)):
        retry = postbox.RetryPolicy(attempts_max=3)
        postbox.alembic.subscribe("shipping", event_types=["order.placed"], topics="all", retry=retry)

    class Migration(migrations.Migration):
        operations = [
            postbox.django.Subscribe(
                "search", event_types="all", topics=["order"], retry=postbox.RetryPolicy(attempts_max=4)
            )
        ]

    with connections["default"].schema_editor() as editor:
        Migration("0001_postbox", "shop").apply(ProjectState(), editor)

    limits = """
        SELECT attempts_max
        FROM postbox.queue_consumer
        WHERE consumer IN ('search', 'shipping')
        ORDER BY consumer"""
    expect(column(connection, limits), [4, 3])


def only_type_checked(app: ASGIApp, session: async_scoped_session[AsyncSession]) -> None:
    database: postbox.AsyncDatabase[AsyncSession] = postbox.sqlalchemy.async_database(session)
    IdempotencyMiddleware(app, database=database, routes={"POST /orders": "order.place"}, strict=True)
    postbox.django.idempotent("order.place", strict=True)


def main() -> None:
    faulthandler.dump_traceback_later(DEADLINE.total_seconds(), exit=True)

    with psycopg.connect(URL, autocommit=True) as connection:
        relay_in_a_test(connection)
        asyncio.run(relay_in_an_async_test())
        declared_consumer(connection)
        strict_worker()
        declarations_in_migrations(connection)

        notes = column(connection, "SELECT note FROM effects ORDER BY id")
        expect(notes, ["billed 10, attempts 1", "reminded for req-1, attempts 0", "skipped order.archived"])

    engine.dispose()


main()
