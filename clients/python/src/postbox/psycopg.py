"""Connections of psycopg 3, for workers and middleware."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    suppress,
)
from typing import Any, overload

from psycopg import AsyncConnection, Connection
from psycopg.pq import TransactionStatus
from psycopg.rows import TupleRow

from postbox import _versions
from postbox._database import AsyncDatabase, Database, Link, Pool
from postbox._drivers import AsyncPsycopg, Psycopg, open_blocks
from postbox._errors import NotInTransaction, PostboxError
from postbox._executor import Executor
from postbox._guard import Guard, guarded
from postbox._wire import PsycopgWire, resolved

__all__ = ["async_database", "database"]

_versions.require("psycopg")


# Bounds the wait for a stream that something still refers to, and that asyncio therefore never closes.
_STREAM_CLOSE_MAX_S = 5.0


@overload
def database(connect: str, /) -> Database[Connection[TupleRow]]: ...
@overload
def database[Row](connect: Callable[[], AbstractContextManager[Connection[Row]]], /) -> Database[Connection[Row]]: ...
def database(connect: str | Callable[[], AbstractContextManager[Connection[Any]]], /) -> Database[Connection[Any]]:
    """Takes a URL, `pool.connection`, or a function that returns a new connection. Handlers get the connection."""

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        with Connection.connect(connect) if isinstance(connect, str) else connect() as connection:
            yield await _link(connection, connect)

    return Database(link)


@overload
def async_database(connect: str, /) -> AsyncDatabase[AsyncConnection[TupleRow]]: ...
@overload
def async_database[Row](
    connect: Callable[[], AbstractAsyncContextManager[AsyncConnection[Row]]], /
) -> AsyncDatabase[AsyncConnection[Row]]: ...
def async_database(
    connect: str | Callable[[], AbstractAsyncContextManager[AsyncConnection[Any]]], /
) -> AsyncDatabase[AsyncConnection[Any]]:
    """Takes a URL, or `pool.connection` of an `AsyncConnectionPool`. Handlers get the connection."""

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        async with await AsyncConnection.connect(connect) if isinstance(connect, str) else connect() as connection:
            yield await _link(connection, connect)

    return AsyncDatabase(link)


async def _link(connection: Any, connect: object) -> _Link:
    """A connection from a URL prepares no statements behind a pooler, whose next session may lack them."""
    link = _Link(connection, connect)
    if not isinstance(connect, str):
        return link

    async with link.wire.autocommitting():
        rows, _ = await link.wire.execute("SELECT pg_catalog.pg_backend_pid()", ())

    # A pooler invents the process id that it announces.
    if rows[0][0] != connection.info.backend_pid:
        connection.prepare_threshold = None
    return link


def _guarded(connection: Any, guard: Guard) -> AbstractContextManager[Any]:
    _versions.private("psycopg", connection, "wait")
    return guarded(connection, guard, "wait", ("commit", "rollback", "close"), isinstance(connection, AsyncConnection))


def _pool_of(connection: Any, connect: object) -> Any:
    """Behind the application's own function, only the connection knows its pool. Others lack that attribute."""
    owner = getattr(connect, "__self__", None)
    is_pool = hasattr(owner, "getconn") and hasattr(owner, "max_size")
    return owner if is_pool else getattr(connection, "_pool", None)


class _Link(Link[Any]):
    takes_commit = True

    def __init__(self, connection: Any, connect: object) -> None:
        if connection.pgconn.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
            raise PostboxError("the new connection is already in a transaction; hint: commit after setting it up")

        super().__init__(connection, PsycopgWire(connection))
        self.is_async = isinstance(connection, AsyncConnection)
        # Both belong to the open transaction.
        self._handle: AbstractContextManager[Any] | None = None
        self._was_autocommit = False

        if pool := _pool_of(connection, connect):
            self.is_kept = False
            self.pool = Pool(pool, pool.max_size) if pool.max_size else None

    async def _begin(self) -> Any:
        # psycopg begins at the first statement. It does so again after a handler's ROLLBACK, so no later write stays.
        self._was_autocommit = await self.wire.set_autocommit(False)
        self._handle = _guarded(self.driver, self.guard)
        return self._handle.__enter__()

    async def executor(self, tx: Any) -> Executor:
        return (AsyncPsycopg if self.is_async else Psycopg)(self.driver, may_begin=True)

    async def flush(self) -> None:
        await super().flush()

        # asyncio closes a `stream()` only some time after its loop has ended early, and that needs the handle.
        if self.is_async and _versions.private("psycopg", self.driver, "lock").locked() and not self.guard.is_busy:
            with suppress(TimeoutError):
                async with asyncio.timeout(_STREAM_CLOSE_MAX_S), self.driver.lock:
                    pass

        if open_blocks(self.driver):
            raise NotInTransaction("the handler left a nested transaction open; hint: wait for all of its work")

    async def commit(self) -> None:
        with self.guard.bypassed():
            if self.driver.pgconn.transaction_status != TransactionStatus.IDLE:  # a worker has sent COMMIT as SQL
                await resolved(self.driver.commit())
            await self._end()

    async def roll_back(self) -> None:
        with self.guard.bypassed():
            await resolved(self.driver.rollback())
            await self._end()

    async def _end(self) -> None:
        """Undoes `_begin`. The exit stack `_block` would cost each event more than these lines."""
        if self._handle is None:
            return

        self._handle.__exit__(None, None, None)
        self._handle = None
        if self._was_autocommit:
            await self.wire.set_autocommit(True)

    async def discard(self) -> None:
        self.driver.pgconn.finish()  # with some pools, `close` only returns the connection
