"""Connections of asyncpg, for workers and middleware."""

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
    closing,
    nullcontext,
)
from functools import partial
from typing import Any

import asyncpg.connection
from asyncpg.pool import PoolConnectionProxy

from postbox._database import AsyncDatabase, Link, Pool
from postbox._errors import PostboxError
from postbox._guard import Guard
from postbox._versions import private
from postbox._wire import AsyncpgWire

__all__ = ["async_database"]

_private = partial(private, "asyncpg")


def async_database[C](acquire: Callable[[], AbstractAsyncContextManager[C]], /) -> AsyncDatabase[C]:
    """Takes `pool.acquire`, or `lambda: pool.acquire()` if the pool is created later. Handlers get the connection."""
    pool: object = getattr(acquire, "__self__", None)

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        nonlocal pool

        async with AsyncExitStack() as stack:
            try:
                connection = await stack.enter_async_context(acquire())
            except asyncpg.PostgresError:
                if not isinstance(pool, asyncpg.Pool) or not _prefer_connected(pool):
                    raise
                connection = await stack.enter_async_context(acquire())

            found = _Link(connection)
            pool = found.pool.identity if found.pool else None
            yield found

    return AsyncDatabase(link)


def _prefer_connected(pool: Any) -> bool:
    """Makes the pool lend its idle connections next, and returns whether it has any.

    The pool lends the holder that it got back last. After the server has refused a connection, that holder is empty, so
    the pool would try to connect for ever, and never reach its idle connections.
    """
    queue = _private(pool, "_queue")
    holders = [queue.get_nowait() for _ in range(queue.qsize())]

    for holder in sorted(reversed(holders), key=_is_connected):
        queue.put_nowait(holder)
    return any(map(_is_connected, holders))


def _is_connected(holder: Any) -> bool:
    connection = _private(holder, "_con")
    return connection is not None and not connection.is_closed()


class _Handle(_private(asyncpg.connection, "_ConnectionProxy")):  # type: ignore[misc]
    """asyncpg counts every instance of this base class as a `Connection`."""

    def __init__(self, connection: Any, guard: Guard) -> None:
        self.__dict__.update(_target=connection, _guard=guard)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        return self._target.__class__

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._target, name)
        return partial(self._call, found) if callable(found) and not isinstance(found, type) else found

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._target, name, value)

    def _call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._guard.admit()
        result = method(*args, **kwargs)
        return self._awaited(result) if inspect.iscoroutine(result) else result

    async def _awaited(self, statement: Any) -> Any:
        with closing(statement), self._guard:
            return await statement


def _guarded(connection: Any, guard: Guard) -> AbstractContextManager[Any]:
    return nullcontext(_Handle(connection, guard))


class _Link(Link[Any]):
    is_async = True

    def __init__(self, connection: Any) -> None:
        if not connection.is_closed() and connection.is_in_transaction():  # ours would then be a savepoint
            raise PostboxError("the new connection is already in a transaction; hint: pass pool.acquire")

        is_pooled = isinstance(connection, PoolConnectionProxy)
        super().__init__(_private(connection, "_con") if is_pooled else connection, AsyncpgWire(connection))
        self._connection = connection
        self._transaction: Any = None

        if is_pooled:
            pool = _private(_private(connection, "_holder"), "_pool")
            self.is_kept = False
            self.pool = Pool(pool, pool.get_max_size())

    async def _begin(self) -> Any:
        transaction = self._connection.transaction()
        _private(self.driver, "_pool_release_ctr")
        _private(transaction, "_con_release_ctr")

        self._transaction = transaction
        await self._block.enter_async_context(self._transaction)
        return _Handle(self._connection, self.guard)

    def revoke(self) -> None:
        super().revoke()

        # Prepared statements, cursors and nested transactions bypass the handle. This is how a pool invalidates them.
        if self._transaction is not None:
            self.driver._pool_release_ctr += 1
            self._transaction._con_release_ctr = self.driver._pool_release_ctr
            self._transaction = None

    async def discard(self) -> None:
        self.driver.terminate()
