"""Connections of asyncpg, for workers and middleware."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, TypeVar

from postbox._database import AsyncDatabase, Link
from postbox._errors import PostboxError

__all__ = ["async_database"]

_Connection = TypeVar("_Connection")


def async_database(acquire: Callable[[], AbstractAsyncContextManager[_Connection]], /) -> AsyncDatabase[_Connection]:
    """Takes `pool.acquire`, or `lambda: pool.acquire()` if the pool is created later. Handlers get the connection."""

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        async with acquire() as connection:
            yield _Link(connection)

    return AsyncDatabase(link)


class _Link(Link[Any]):
    is_async = True

    def __init__(self, connection: Any) -> None:
        if connection.is_in_transaction():  # asyncpg would make each of our transactions a savepoint
            raise PostboxError("the new connection is already in a transaction; hint: pass pool.acquire")
        self.connection = connection

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        async with self.connection.transaction():
            yield self.connection

    def driver_connection(self) -> Any:
        return self.connection
