"""A session of SQLAlchemy begins its first transaction at a call of postbox, as it does at a query."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import psycopg
import pytest
import sqlmodel
from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlmodel.ext.asyncio.session import AsyncSession as ModelSession

import postbox.sqlalchemy
from conftest import Queue, counts, with_driver
from postbox import AsyncOutbox, Event, Inbox, NotInTransaction, Outbox

EVENT = Event("order", 1, "order.placed", {"total": 10})

each_session = pytest.mark.parametrize(
    "make", [Session, sqlmodel.Session, lambda engine: scoped_session(sessionmaker(engine))]
)
each_async_session = pytest.mark.parametrize(
    "make",
    [AsyncSession, ModelSession, lambda engine: async_scoped_session(async_sessionmaker(engine), asyncio.current_task)],
)
each_ending = pytest.mark.parametrize("ending", ["commit", "rollback", "close"])


def run_async(url: str, make: Callable[..., Any], use: Callable[[Any], Awaitable[None]], **options: str) -> None:
    async def main() -> None:
        engine = create_async_engine(with_driver(url, "asyncpg"), **options)
        session = make(engine)
        try:
            await use(session)
        finally:
            await session.close()
            await engine.dispose()

    asyncio.run(main())


@each_session
@each_ending
def test_publishing_begins_the_transaction(
    make: Callable[..., Any], ending: str, engine: Engine, db: psycopg.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    session = make(engine)
    for end in ["rollback", ending]:
        Outbox().publish(session, EVENT)
        getattr(session, end)()

    assert counts(db) == (0, 1 if ending == "commit" else 0)
    assert ("closed without a commit" in caplog.text) == (ending == "close")


@each_async_session
@each_ending
def test_publishing_begins_the_async_transaction(
    make: Callable[..., Any], ending: str, url: str, db: psycopg.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    async def use(session: Any) -> None:
        for end in ["rollback", ending]:
            await AsyncOutbox().publish(session, EVENT)
            await getattr(session, end)()

    run_async(url, make, use)
    assert counts(db) == (0, 1 if ending == "commit" else 0)
    assert ("closed without a commit" in caplog.text) == (ending == "close")


@each_async_session
def test_publishing_after_an_async_commit_is_refused(make: Callable[..., Any], url: str) -> None:
    async def use(session: Any) -> None:
        outbox = AsyncOutbox()
        await session.connection()
        await session.commit()
        await outbox.publish(session, EVENT)

    with pytest.raises(NotInTransaction, match="before the session's commit"):
        run_async(url, make, use)


def test_other_calls_begin_a_transaction_too(engine: Engine) -> None:
    with Session(engine) as session:
        assert Inbox("fresh").once(session, "1")
        session.rollback()
        assert Outbox().next_seq(session, "fresh", 1) == 1


@each_session
def test_autocommit_is_refused(make: Callable[..., Any], engine: Engine, db: psycopg.Connection) -> None:
    session = make(engine.execution_options(isolation_level="AUTOCOMMIT"))
    with pytest.raises(NotInTransaction, match="AUTOCOMMIT"):
        Outbox().publish(session, EVENT)

    session.close()
    assert counts(db) == (0, 0)


@each_async_session
def test_async_autocommit_is_refused(make: Callable[..., Any], url: str, db: psycopg.Connection) -> None:
    with pytest.raises(NotInTransaction, match="AUTOCOMMIT"):
        run_async(url, make, lambda session: AsyncOutbox().publish(session, EVENT), isolation_level="AUTOCOMMIT")
    assert counts(db) == (0, 0)


def test_a_forgotten_await_fails_the_first_commit(url: str) -> None:
    async def use(session: AsyncSession) -> None:
        AsyncOutbox().publish(session, EVENT)
        await session.commit()

    with pytest.raises(RuntimeError, match="never awaited"):
        run_async(url, AsyncSession, use)


def test_a_handlers_session_begins_no_further_transaction(queue: Queue, engine: Engine) -> None:
    sessions: list[Session] = []
    queue.drain(postbox.sqlalchemy.database(sessionmaker(engine)), lambda session, event: sessions.append(session))

    with pytest.raises(NotInTransaction):
        Outbox().publish(sessions[0], EVENT)


def test_a_handler_without_a_transaction_must_commit_its_event(queue: Queue, engine: Engine) -> None:
    session = scoped_session(sessionmaker(engine))
    database = postbox.sqlalchemy.database(session)
    queue.drain(database, lambda event: Outbox().publish(session, EVENT), without_transaction=True)

    assert "call commit()" in queue.is_dead()[0]
