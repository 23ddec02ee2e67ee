"""Connections of PyMySQL, for workers on MySQL and MariaDB."""

import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, TypeVar

from postbox._database import Database, Link
from postbox._errors import PostboxError
from postbox._guard import Guard, patched, refuse, twin
from postbox._wire import DbApiWire

__all__ = ["database"]

_Connection = TypeVar("_Connection")


def database(connect: Callable[[], _Connection], /) -> Database[_Connection]:
    """Takes a function that returns a new connection, such as `lambda: pymysql.connect(..)`. Handlers get that."""

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        connection: Any = connect()
        try:
            yield _Link(connection)
        finally:
            with suppress(Exception):  # PyMySQL has closed a broken connection itself
                connection.close()

    return Database(link)


class _Handle:
    """Every cursor sends its statements through `query`."""

    __slots__ = ()
    _guard: Guard
    begin = commit = rollback = autocommit = connect = close = refuse

    def query(self, *args: Any, **kwargs: Any) -> Any:
        with self._guard.statement():
            return super().query(*args, **kwargs)  # type: ignore[misc]


def _is_proxy(connection: object) -> bool:
    return not issubclass(type(connection), sys.modules["pymysql"].Connection)


@contextmanager
def _guarded(connection: Any, guard: Guard) -> Iterator[Any]:
    if not _is_proxy(connection):
        yield twin(connection, _Handle, guard)
        return

    # A twin would bypass a tracing proxy, so the connection itself is guarded while its transaction lasts.
    unguarded = connection.query

    def query(*args: Any, **kwargs: Any) -> Any:
        with guard.statement():
            return unguarded(*args, **kwargs)

    with patched(connection, query=query, begin=refuse, commit=refuse, rollback=refuse, autocommit=refuse):
        yield connection


class _Wire(DbApiWire):
    def cursor(self) -> Any:
        return self.connection.cursor(sys.modules["pymysql"].cursors.Cursor)


class _Link(Link[Any]):
    def __init__(self, connection: Any) -> None:
        if connection.charset != "utf8mb4":
            raise PostboxError(f"the character set {connection.charset} would corrupt events; hint: use utf8mb4")

        # After a deadlock that a handler swallows, its further statements must not commit one by one.
        connection.autocommit(False)
        super().__init__(connection, _Wire(connection, "mysql", call=self._unguarded))

    def _unguarded(self, function: Callable[..., Any], *arguments: object) -> Any:
        with self.guard.bypassed():
            return function(*arguments)

    async def _begin(self) -> Any:
        self.driver.begin()
        return self._block.enter_context(_guarded(self.driver, self.guard))

    async def commit(self) -> None:
        await self.wire.execute("COMMIT", ())
        await super().commit()

    async def roll_back(self) -> None:
        await self.until_quiet()
        await self.wire.execute("ROLLBACK", ())

        if _is_proxy(self.driver):  # the failed handler's handle would work again in the next transaction
            self.is_broken = True
        else:
            await super().roll_back()

    async def discard(self) -> None:
        self.driver.close()
