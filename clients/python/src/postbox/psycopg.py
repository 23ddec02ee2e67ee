"""Connections of psycopg 3, for workers and middleware."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, TypeVar, overload

from psycopg import AsyncConnection, Connection
from psycopg.pq import TransactionStatus
from psycopg.rows import TupleRow

from postbox._database import AsyncDatabase, Database, Link, entered
from postbox._errors import PostboxError

__all__ = ["async_database", "database"]

_Row = TypeVar("_Row")


@overload
def database(connect: str, /) -> Database[Connection[TupleRow]]: ...
@overload
def database(connect: Callable[[], AbstractContextManager[Connection[_Row]]], /) -> Database[Connection[_Row]]: ...
def database(connect: str | Callable[[], AbstractContextManager[Connection[Any]]], /) -> Database[Connection[Any]]:
    """Takes a URL, `pool.connection`, or a function that returns a new connection. Handlers get the connection."""

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        with Connection.connect(connect) if isinstance(connect, str) else connect() as connection:
            yield _Link(connection)

    return Database(link)


@overload
def async_database(connect: str, /) -> AsyncDatabase[AsyncConnection[TupleRow]]: ...
@overload
def async_database(
    connect: Callable[[], AbstractAsyncContextManager[AsyncConnection[_Row]]], /
) -> AsyncDatabase[AsyncConnection[_Row]]: ...
def async_database(
    connect: str | Callable[[], AbstractAsyncContextManager[AsyncConnection[Any]]], /
) -> AsyncDatabase[AsyncConnection[Any]]:
    """Takes a URL, or `pool.connection` of an `AsyncConnectionPool`. Handlers get the connection."""

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        async with AsyncExitStack() as stack:
            manager = await AsyncConnection.connect(connect) if isinstance(connect, str) else connect()
            yield _Link(await stack.enter_async_context(manager))

    return AsyncDatabase(link)


class _Link(Link[Any]):
    def __init__(self, connection: Any) -> None:
        # psycopg would make each of our transactions a savepoint, which commits nothing.
        if connection.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
            raise PostboxError("the new connection is already in a transaction; hint: commit after setting it up")
        self.connection = connection
        self.is_async = isinstance(connection, AsyncConnection)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        block = self.connection.transaction()
        async with block if self.is_async else entered(block):
            yield self.connection

    def driver_connection(self) -> Any:
        return self.connection
