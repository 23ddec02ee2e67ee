"""Sessions and connections of SQLAlchemy, for workers and middleware."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, overload

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, sessionmaker

from postbox._database import AsyncDatabase, Database, Link, entered
from postbox._errors import PostboxError
from postbox._executor import Executor

if TYPE_CHECKING:  # this part of SQLAlchemy needs greenlet
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker

__all__ = ["async_database", "database"]

_Session = TypeVar("_Session", bound=Session)
_AsyncSession = TypeVar("_AsyncSession", bound="AsyncSession")


@overload
def database(source: Engine, /) -> Database[Connection]: ...
@overload
def database(source: sessionmaker[_Session], /) -> Database[_Session]: ...
def database(source: Any, /) -> Database[Any]:
    """With an engine, handlers get a `Connection`. With a `sessionmaker` that is bound to one, they get a session."""
    engine, make_session = _split(source, is_async=False)

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        with engine.connect() as connection:
            yield _Link(connection, connection, make_session)

    return Database(link)


@overload
def async_database(source: "AsyncEngine", /) -> "AsyncDatabase[AsyncConnection]": ...
@overload
def async_database(source: "async_sessionmaker[_AsyncSession]", /) -> AsyncDatabase[_AsyncSession]: ...
def async_database(source: Any, /) -> AsyncDatabase[Any]:
    """`database` for an `AsyncEngine` or an `async_sessionmaker`."""
    engine, make_session = _split(source, is_async=True)

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        async with engine.connect() as connection:
            yield _Link(connection, connection.sync_connection, make_session)

    return AsyncDatabase(link)


def _split(source: Any, is_async: bool) -> tuple[Any, Any]:
    engine, make_session = (source.kw.get("bind"), source) if hasattr(source, "kw") else (source, None)
    if not isinstance(getattr(engine, "sync_engine", None) if is_async else engine, Engine):
        kind = "an AsyncEngine" if is_async else "an Engine"
        raise TypeError(f"expected {kind} or a session maker that is bound to one, found {type(engine).__name__}")
    return engine, make_session


def _refuse_commit(connection: Connection) -> NoReturn:
    connection.invalidate()  # SQLAlchemy would not roll back after a commit that fails here
    raise PostboxError("a handler must not commit; hint: return to commit, and call flush() to write earlier")


@contextmanager
def _without_commit(connection: Connection) -> Iterator[None]:
    event.listen(connection, "commit", _refuse_commit)
    try:
        yield
    finally:
        event.remove(connection, "commit", _refuse_commit)


class _Link(Link[Any]):
    def __init__(self, connection: Any, sync_connection: Connection, make_session: Any) -> None:
        self.connection = connection
        self.sync_connection = sync_connection
        self.make_session = make_session
        self.is_async = connection is not sync_connection

    def _entered(self, manager: Any) -> AbstractAsyncContextManager[Any]:
        return manager if self.is_async else entered(manager)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        if self.make_session is None:
            async with self._entered(self.connection.begin()):
                with _without_commit(self.sync_connection):
                    yield self.connection
        else:
            async with self._entered(self.make_session(bind=self.connection)) as session:
                async with self._entered(session.begin()):
                    with _without_commit(self.sync_connection):
                        yield session

    @asynccontextmanager
    async def own_transaction(self) -> AsyncIterator[Executor]:
        # SQLAlchemy would reconnect by itself, but the new connection would not listen.
        if self.sync_connection.invalidated:
            raise ConnectionError("the connection was closed")
        async with self._entered(self.connection.begin()):
            yield await self.executor(self.connection)

    def driver_connection(self) -> Any:
        return self.sync_connection.connection.driver_connection
