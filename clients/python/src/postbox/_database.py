"""Where workers and middleware get their connections and transactions. Each driver's module creates these objects."""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager
from typing import Any, Generic, TypeVar

from postbox._executor import Executor
from postbox._transaction import attach, call_async

T = TypeVar("T")
Tx = TypeVar("Tx", covariant=True)

Listener = Callable[[float], Awaitable[bool]]
"""Waits this many seconds for the consumer's notification. Returns whether one has arrived since the last call."""


class Link(ABC, Generic[Tx]):
    """One connection. With a blocking driver, no method suspends."""

    is_async = False

    @abstractmethod
    def transaction(self) -> AbstractAsyncContextManager[Tx]:
        """Commits if the block ends without an exception."""

    async def executor(self, tx: Any) -> Executor:
        return await call_async(tx, _identity) if self.is_async else attach(tx)

    @asynccontextmanager
    async def own_transaction(self) -> AsyncIterator[Executor]:
        """A transaction for the library's statements alone, in which none has run yet."""
        async with self.transaction() as tx:
            yield await self.executor(tx)

    def driver_connection(self) -> Any:
        """The connection of psycopg or asyncpg that can listen for notifications, if there is one."""
        return None


async def _identity(db: Executor) -> Executor:
    return db


@asynccontextmanager
async def entered(manager: AbstractContextManager[T]) -> AsyncIterator[T]:
    """Lets the shared coroutines use a blocking context manager."""
    with manager as value:
        yield value


class Database(Generic[Tx]):
    """Blocking connections for a `Worker` or a middleware, whose handlers get a `Tx`.

    Get one from the function `database` in `postbox.psycopg`, `postbox.sqlalchemy`, `postbox.django` or
    `postbox.pymysql`. The constructor is not public.
    """

    def __init__(
        self, connect: Callable[[], AbstractAsyncContextManager[Link[Tx]]], *, is_thread_local: bool = False
    ) -> None:
        self._connect = connect
        self._is_thread_local = is_thread_local


class AsyncDatabase(Generic[Tx]):
    """Async connections for an `AsyncWorker` or the ASGI middleware, whose handlers get a `Tx`.

    Get one from the function `async_database` in `postbox.psycopg`, `postbox.asyncpg` or `postbox.sqlalchemy`. The
    constructor is not public.
    """

    def __init__(self, connect: Callable[[], AbstractAsyncContextManager[Link[Tx]]]) -> None:
        self._connect = connect
