"""Never run. mypy must accept each plain line, and in strict mode it reports each `ignore` that it does not need."""

import sqlite3
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import asyncpg
import psycopg
import pymysql
from django.db import connection
from psycopg_pool import ConnectionPool
from pymongo import AsyncMongoClient, MongoClient
from sqlalchemy import Connection, Engine
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

import postbox.asyncpg
import postbox.pymongo
import postbox.sqlalchemy
from postbox import AsyncConsumer, AsyncOutbox, Consumer, Outbox, ReceivedEvent, TypedEvent


@dataclass
class Placed(TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: int


@dataclass
class Paid(TypedEvent, event_type="order.paid", aggregate_type="order", aggregate_id="id"):
    id: int


def blocking(
    tx: psycopg.Connection | pymysql.Connection[pymysql.cursors.Cursor] | sqlite3.Connection | Session | Connection,
    pool: ConnectionPool,
    engine: Engine,
    session: AsyncSession,
) -> None:
    Outbox().publish(tx, Placed(1))
    Outbox().publish(connection, Placed(1))
    Outbox().publish(tx, {"id": 1})  # type: ignore[arg-type]
    Outbox().publish(pool, Placed(1))  # type: ignore[arg-type]
    Outbox().publish(engine, Placed(1))  # type: ignore[arg-type]
    Outbox().publish(session, Placed(1))  # type: ignore[arg-type]


async def not_blocking(
    tx: psycopg.AsyncConnection | AsyncSession | AsyncConnection, pool: asyncpg.Pool[asyncpg.Record]
) -> None:
    await AsyncOutbox().publish(tx, Placed(1))
    async with pool.acquire() as acquired:
        await AsyncOutbox().publish(acquired, Placed(1))
    AsyncConsumer(postbox.asyncpg.async_database(pool.acquire), "billing")
    await AsyncOutbox().publish(pool, Placed(1))  # type: ignore[arg-type]
    await AsyncOutbox().publish(Session(), Placed(1))  # type: ignore[arg-type]
    AsyncOutbox().publish(tx, Placed(1))  # type: ignore[unused-coroutine]


async def mongodb(client: MongoClient[dict[str, int]], async_client: AsyncMongoClient[dict[str, int]]) -> None:
    outbox, async_outbox = postbox.pymongo.Outbox(client.shop), postbox.pymongo.AsyncOutbox(async_client.shop)
    session, async_session = client.start_session(), async_client.start_session()
    session.with_transaction(lambda tx: outbox.publish(tx, Placed(1)))
    await async_session.with_transaction(lambda tx: async_outbox.publish(tx, Placed(1)))
    outbox.publish(client, Placed(1))  # type: ignore[arg-type]
    outbox.publish(async_session, Placed(1))  # type: ignore[arg-type]
    Outbox().publish(session, Placed(1))  # type: ignore[arg-type]
    postbox.pymongo.Inbox(async_client.shop, "billing")  # type: ignore[arg-type]
    async_outbox.publish(async_session, Placed(1))  # type: ignore[unused-coroutine]


def handlers(engine: Engine, async_engine: AsyncEngine) -> None:
    def bill(tx: Session, order: Placed, event: ReceivedEvent) -> None: ...
    def misread(tx: Session, order: int, event: ReceivedEvent) -> None: ...
    async def bill_async(tx: AsyncSession, order: Placed, event: ReceivedEvent) -> None: ...

    consumer = Consumer(postbox.sqlalchemy.database(sessionmaker(engine)), "billing")
    consumer.on(Placed)(bill)
    consumer.on(Placed)(misread)  # type: ignore[arg-type]
    consumer.on(Placed)(bill_async)  # type: ignore[arg-type]
    Consumer(postbox.sqlalchemy.database(engine), "billing").on(Placed)(bill)  # type: ignore[arg-type]
    Consumer(postbox.sqlalchemy.async_database(async_engine), "billing")  # type: ignore[arg-type]
    AsyncConsumer(postbox.sqlalchemy.async_database(async_sessionmaker(async_engine)), "mail").on(Placed)(bill_async)


def middleware(consumer: Consumer[Session]) -> None:
    def with_tx(tx: Session, event: ReceivedEvent, call_next: Callable[[], None]) -> None: ...
    def without_tx(event: ReceivedEvent, call_next: Callable[[], None]) -> None: ...

    consumer.middleware(with_tx)
    consumer.middleware(without_transaction=True)(without_tx)
    consumer.middleware(without_tx)  # type: ignore[arg-type]
    consumer.middleware(without_transaction=True)(with_tx)  # type: ignore[arg-type]


def list_handlers(consumer: Consumer[Session], async_consumer: AsyncConsumer[AsyncSession]) -> None:
    def placed(tx: Session, events: list[tuple[Placed, ReceivedEvent]]) -> None: ...
    def both(tx: Session, events: Sequence[tuple[Placed | Paid, ReceivedEvent]]) -> None: ...
    def untyped(tx: Session, events: list[ReceivedEvent]) -> None: ...
    def mixed(tx: Session, events: list[tuple[Placed | Paid, ReceivedEvent] | ReceivedEvent]) -> None: ...
    def index(events: list[tuple[Placed, ReceivedEvent]]) -> None: ...
    async def placed_async(tx: AsyncSession, events: list[tuple[Placed, ReceivedEvent]]) -> None: ...

    consumer.on_batch(Placed)(placed)
    consumer.on_batch(Placed, Paid)(both)
    consumer.on_batch("order.placed", "order.paid")(untyped)
    consumer.on_batch(Placed, "order.shipped", Paid)(mixed)
    consumer.on_batch("order.shipped", Placed, Paid)(mixed)
    consumer.on_batch(Placed, Paid, "a", "b", "c")(mixed)
    consumer.on_batch(Placed, without_transaction=True)(index)
    async_consumer.on_batch(Placed)(placed_async)

    consumer.on_batch(Paid)(placed)  # type: ignore[arg-type]
    consumer.on_batch(Placed, Paid)(placed)  # type: ignore[arg-type]
    consumer.on_batch(Placed, "order.shipped")(placed)  # type: ignore[arg-type]
    consumer.on_batch(Placed)(untyped)  # type: ignore[arg-type]
    consumer.on_batch(Placed)(index)  # type: ignore[arg-type]
    consumer.on_batch(Placed, without_transaction=True)(placed)  # type: ignore[arg-type]
    consumer.on_batch(Placed)(placed_async)  # type: ignore[arg-type]
