"""postbox's contenders of `tasks bench-worker`, and for each driver a bare loop that runs the handlers alone.

Imports are local, because the worker installs further checks once the program has imported an ORM.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from uuid import uuid4

import psycopg
from psycopg.conninfo import conninfo_to_dict

import postbox.psycopg
from measure import CONNECTIONS, INSERT, INSERT_NUMBERED, Round, asyncpg_pool, main

# A worker leaves one connection of its pool free for the heartbeats.
POOL_SIZE = CONNECTIONS + 1

type Insert = Callable[[Any, str], object]
type AsyncInsert = Callable[[Any, str], Awaitable[object]]
type Apply = Callable[[Any, str], None]
type AsyncApply = Callable[[Any, str], Awaitable[None]]


def insert_with_psycopg(tx: Any, event_id: str) -> Any:
    return tx.execute(INSERT, [event_id])


def insert_with_asyncpg(tx: Any, event_id: str) -> Any:
    return tx.execute(INSERT_NUMBERED, event_id)


def insert_with_django(connection: Any, event_id: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(INSERT, [event_id])


def set_up_sqlalchemy(url: str) -> tuple[Any, Insert]:
    """Returns a maker of sessions, and the handlers' statement."""
    from sqlalchemy import create_engine, make_url, text
    from sqlalchemy.orm import sessionmaker

    engine = create_engine(make_url(url).set(drivername="postgresql+psycopg"), pool_size=POOL_SIZE)
    statement = text("INSERT INTO effect (event) VALUES (:event)")
    return sessionmaker(engine), lambda session, event_id: session.execute(statement, {"event": event_id})


def set_up_django(url: str) -> None:
    import django
    from django.conf import settings

    options = conninfo_to_dict(url)
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    settings.configure(DATABASES={"default": default})
    django.setup()


def consume(measured: Round, database: postbox.Database[Any], insert: Insert) -> None:
    consumer = postbox.Consumer(database, "billing", concurrency=CONNECTIONS)

    @consumer.on("order")
    def bill(tx: Any, event: postbox.ReceivedEvent) -> None:
        measured.note_call()
        event.json()
        insert(tx, event.event_id)
        measured.note_writes()

    measured.stop = consumer.stop
    consumer.run()


async def consume_async(measured: Round, database: postbox.AsyncDatabase[Any], insert: AsyncInsert) -> None:
    consumer = postbox.AsyncConsumer(database, "billing", concurrency=CONNECTIONS)

    @consumer.on("order")
    async def bill(tx: Any, event: postbox.ReceivedEvent) -> None:
        measured.note_call()
        event.json()
        await insert(tx, event.event_id)
        measured.note_writes()

    measured.stop = consumer.stop
    await consumer.run()


def consume_lists(measured: Round) -> None:
    consumer = postbox.Consumer(postbox.psycopg.database(measured.url), "billing", concurrency=CONNECTIONS)

    @consumer.on_batch("order")
    def bill(tx: psycopg.Connection, events: list[postbox.ReceivedEvent]) -> None:
        measured.note_call()
        for event in events:
            event.json()

        tx.execute("INSERT INTO effect (event) SELECT unnest(%b::text[])", [[event.event_id for event in events]])
        measured.note_writes(len(events))

    measured.stop = consumer.stop
    consumer.run()


def consume_with_psycopg(measured: Round) -> None:
    consume(measured, postbox.psycopg.database(measured.url), insert_with_psycopg)


async def consume_with_async_psycopg(measured: Round) -> None:
    await consume_async(measured, postbox.psycopg.async_database(measured.url), insert_with_psycopg)


async def consume_with_asyncpg(measured: Round) -> None:
    import postbox.asyncpg

    async with asyncpg_pool(measured.url, POOL_SIZE) as pool:
        await consume_async(measured, postbox.asyncpg.async_database(pool.acquire), insert_with_asyncpg)


def consume_with_sqlalchemy(measured: Round) -> None:
    import postbox.sqlalchemy

    sessions, insert = set_up_sqlalchemy(measured.url)
    consume(measured, postbox.sqlalchemy.database(sessions), insert)


def consume_with_django(measured: Round) -> None:
    set_up_django(measured.url)
    import postbox.django

    consume(measured, postbox.django.database(), insert_with_django)


def new_event_ids(measured: Round) -> Iterator[str]:
    """All loops of a round draw from one iterator."""
    return iter([str(uuid4()) for _ in range(measured.events)])


def run_bare(measured: Round, insert: Insert, loop: Callable[[Iterator[str], Apply], None]) -> None:
    event_ids = new_event_ids(measured)
    payload = measured.new_payload()

    def apply(tx: Any, event_id: str) -> None:
        measured.note_call()
        json.loads(payload)
        insert(tx, event_id)
        measured.note_writes()

    with ThreadPoolExecutor(CONNECTIONS) as threads:
        for running in [threads.submit(loop, event_ids, apply) for _ in range(CONNECTIONS)]:
            running.result()


async def run_bare_async(
    measured: Round, insert: AsyncInsert, loop: Callable[[Iterator[str], AsyncApply], Awaitable[None]]
) -> None:
    event_ids = new_event_ids(measured)
    payload = measured.new_payload()

    async def apply(tx: Any, event_id: str) -> None:
        measured.note_call()
        json.loads(payload)
        await insert(tx, event_id)
        measured.note_writes()

    await asyncio.gather(*(loop(event_ids, apply) for _ in range(CONNECTIONS)))


def bare_psycopg(measured: Round) -> None:
    def loop(event_ids: Iterator[str], apply: Apply) -> None:
        with psycopg.connect(measured.url) as tx:
            for event_id in event_ids:
                apply(tx, event_id)
                tx.commit()

    run_bare(measured, insert_with_psycopg, loop)


async def bare_async_psycopg(measured: Round) -> None:
    async def loop(event_ids: Iterator[str], apply: AsyncApply) -> None:
        async with await psycopg.AsyncConnection.connect(measured.url) as tx:
            for event_id in event_ids:
                await apply(tx, event_id)
                await tx.commit()

    await run_bare_async(measured, insert_with_psycopg, loop)


async def bare_asyncpg(measured: Round) -> None:
    async def loop(event_ids: Iterator[str], apply: AsyncApply) -> None:
        for event_id in event_ids:
            async with pool.acquire() as tx, tx.transaction():
                await apply(tx, event_id)

    async with asyncpg_pool(measured.url, POOL_SIZE) as pool:
        await run_bare_async(measured, insert_with_asyncpg, loop)


def bare_sqlalchemy(measured: Round) -> None:
    sessions, insert = set_up_sqlalchemy(measured.url)

    def loop(event_ids: Iterator[str], apply: Apply) -> None:
        for event_id in event_ids:
            with sessions.begin() as session:
                apply(session, event_id)

    run_bare(measured, insert, loop)


def bare_django(measured: Round) -> None:
    set_up_django(measured.url)
    from django.db import connections, transaction

    def loop(event_ids: Iterator[str], apply: Apply) -> None:
        connection = connections["default"]
        for event_id in event_ids:
            with transaction.atomic():
                apply(connection, event_id)

        connection.close()

    run_bare(measured, insert_with_django, loop)


main(
    {
        "postbox": consume_with_psycopg,
        "postbox-async": consume_with_async_psycopg,
        "postbox-asyncpg": consume_with_asyncpg,
        "postbox-sqlalchemy": consume_with_sqlalchemy,
        "postbox-django": consume_with_django,
        "postbox-list": consume_lists,
        "bare": bare_psycopg,
        "bare-async": bare_async_psycopg,
        "bare-asyncpg": bare_asyncpg,
        "bare-sqlalchemy": bare_sqlalchemy,
        "bare-django": bare_django,
    }
)
