"""Connections of PyMySQL, for workers on MySQL and MariaDB."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, NoReturn, TypeVar

from postbox._database import Database, Link
from postbox._drivers import PyMySQLBeforeBegin
from postbox._errors import PostboxError
from postbox._executor import Executor

__all__ = ["database"]

_Connection = TypeVar("_Connection")

# Each of these would end the worker's transaction.
_REFUSED = ("begin", "commit", "rollback", "autocommit")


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


def _refuse(*_: object) -> NoReturn:
    raise PostboxError("a handler must not end its transaction; hint: return to commit, or raise to roll back")


class _Link(Link[Any]):
    def __init__(self, connection: Any) -> None:
        if connection.charset != "utf8mb4":
            raise PostboxError(f"the character set {connection.charset} would corrupt events; hint: use utf8mb4")
        # After a deadlock that a handler swallows, its further statements must not commit one by one.
        connection.autocommit(False)
        self.connection = connection

    @asynccontextmanager
    async def _committing(self) -> AsyncIterator[None]:
        try:
            yield
            self.connection.commit()
        except BaseException:
            with suppress(Exception):  # a broken connection has rolled back
                self.connection.rollback()
            raise

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        async with self._committing():
            self.connection.begin()
            vars(self.connection).update(dict.fromkeys(_REFUSED, _refuse))
            try:
                yield self.connection
            finally:
                for name in _REFUSED:
                    delattr(self.connection, name)

    @asynccontextmanager
    async def own_transaction(self) -> AsyncIterator[Executor]:
        async with self._committing():
            yield PyMySQLBeforeBegin(self.connection)
