"""Storing and removing schedules in the caller's transaction."""

import asyncio
import json
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

import django.db
import psycopg
import pytest
from pymongo import MongoClient
from sqlalchemy import Engine, create_engine
from sqlalchemy.orm import Session

import postbox.pymongo
from conftest import mysql_database
from postbox import AsyncOutbox, InvalidEvent, NotInTransaction, Outbox, PayloadTooLarge, PostboxError, Schedule
from test_transactions import each_async, writing

NIGHTLY = Schedule("nightly", "0 3 * * *", "report.due")
CHANGED = Schedule("nightly", "0 4 * * *", "résumé.due", {"to": "Zoë 🌙", "share": "5%?"}, "Europe/Berlin")

urlpatterns: list[object] = []


def stored(connection: Any, schema: str = "postbox") -> list[Schedule]:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT name, cron, event_type, concat(payload), zone FROM {schema}.schedule")
        return [Schedule(*row[:3], json.loads(row[3]), row[4]) for row in cursor.fetchall()]


@pytest.fixture
def db(db: psycopg.Connection) -> psycopg.Connection:
    db.execute("DELETE FROM postbox.schedule")
    return db


@pytest.mark.usefixtures("django_site")
@pytest.mark.parametrize("kind", ["psycopg", "connection", "session", "django"])
def test_a_schedule_changes_with_its_transaction(kind: str, db: psycopg.Connection, engine: Engine) -> None:
    @contextmanager
    def transaction() -> Iterator[Any]:
        if kind == "psycopg":
            with db.transaction():
                yield db
        elif kind == "django":
            with django.db.transaction.atomic():
                yield django.db.connection
        else:
            with Session(engine) if kind == "session" else engine.connect() as tx, tx.begin():
                yield tx

    for schedule in [NIGHTLY, CHANGED]:
        with transaction() as tx:
            Outbox().store_schedule(tx, schedule)
        assert stored(db) == [schedule]

    with suppress(KeyError), transaction() as tx:
        Outbox().remove_schedule(tx, "nightly")
        raise KeyError
    assert stored(db) == [CHANGED]

    with transaction() as tx:
        Outbox().remove_schedule(tx, "nightly")
        Outbox().remove_schedule(tx, "unknown")
    assert stored(db) == []


@each_async
def test_async_drivers_store_and_remove(kind: str, url: str, db: psycopg.Connection) -> None:
    async def main() -> None:
        async with writing(kind, url) as tx:
            await AsyncOutbox().store_schedule(tx, Schedule("old", "@daily", "report.due"))
            await AsyncOutbox().store_schedule(tx, CHANGED)
            await AsyncOutbox().remove_schedule(tx, "old")
            assert stored(db) == []

    asyncio.run(main())
    assert stored(db) == [CHANGED]


@pytest.mark.parametrize("kind", ["pymysql", "latin1", "session"])
def test_mysql_stores_and_removes(kind: str) -> None:
    with mysql_database("outbox") as (admin, schema, connect), ExitStack() as stack:
        outbox = Outbox(schema=schema, payload_bytes_max=100)
        if kind == "session":
            engine = create_engine("mysql+pymysql://", creator=connect)
            stack.callback(engine.dispose)
            tx = stack.enter_context(Session(engine))
        else:
            tx = stack.enter_context(connect(charset="latin1" if kind == "latin1" else "utf8mb4"))

        tx.begin()
        outbox.store_schedule(tx, NIGHTLY)
        outbox.store_schedule(tx, CHANGED)
        assert stored(admin, schema) == []
        tx.commit()
        assert stored(admin, schema) == [CHANGED]

        tx.begin()
        with pytest.raises(PostboxError, match="five fields") as raised:
            outbox.store_schedule(tx, Schedule("nightly", "at three", "report.due"))
        assert raised.value.sqlstate == "PB012"
        with pytest.raises(PayloadTooLarge):
            outbox.store_schedule(tx, Schedule("nightly", "@daily", "report.due", "x" * 100))

        outbox.remove_schedule(tx, "nightly")
        tx.commit()
        assert stored(admin, schema) == []


def test_invalid_input_is_refused(db: psycopg.Connection) -> None:
    with pytest.raises(NotInTransaction):
        Outbox().store_schedule(db, NIGHTLY)

    with pytest.raises(PostboxError, match="five fields") as raised, db.transaction():
        Outbox().store_schedule(db, Schedule("nightly", "at three", "report.due"))
    assert raised.value.sqlstate == "PB012"

    for payload in [float("nan"), object(), "\ud800"]:
        with pytest.raises(InvalidEvent), db.transaction():
            Outbox().store_schedule(db, Schedule("nightly", "@daily", "report.due", payload))


def test_other_stores_have_no_schedules() -> None:
    with closing(sqlite3.connect(":memory:", autocommit=False)) as tx, MongoClient(connect=False) as client:
        for store, outbox in [("SQLite", Outbox()), ("MongoDB", postbox.pymongo.Outbox(client.shop))]:
            with pytest.raises(TypeError, match=f"need PostgreSQL or MySQL, but the database is {store}"):
                outbox.store_schedule(tx, NIGHTLY)
            with pytest.raises(TypeError, match="need PostgreSQL or MySQL"):
                outbox.remove_schedule(tx, "nightly")
