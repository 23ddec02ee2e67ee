"""Runs a worker's own statements directly on the driver's connection, below any ORM and its guard."""

import inspect
import sys
from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from typing import Any
from uuid import UUID

from postbox._executor import Dialect, Executor, Placeholder, Rows, render
from postbox._sqlstate import typed_error
from postbox._versions import private


async def resolved(result: Any) -> Any:
    """The result of a method that is async in some drivers."""
    return await result if inspect.isawaitable(result) else result


class Wire(Executor):
    # Whether `execute` takes several statements. It then returns the last rows.
    takes_scripts = False
    # Whether the connection to MySQL has a character set that lacks some characters.
    is_lossy = False

    def __init__(self, connection: Any) -> None:
        self.connection = connection

    async def set_autocommit(self, is_on: bool) -> bool:
        """Returns the previous mode. Does nothing if the driver never begins a transaction by itself."""
        return is_on

    async def commit_setup(self) -> None:
        """Commits the transaction that a pool's listener has begun with a statement such as SET, if there is one."""

    @asynccontextmanager
    async def autocommitting(self) -> AsyncIterator[None]:
        """After an error, the mode is not restored, so the connection must be discarded."""
        await self.commit_setup()
        previous = await self.set_autocommit(True)
        yield
        await self.set_autocommit(previous)


class ScriptWire(Wire):
    """Can send several statements to PostgreSQL in one round trip, without a cursor."""

    async def send(self, schema: str, template: str, value: UUID) -> None:
        """`template` is as for `run`, with one value. A UUID is safe to write into the statement."""
        try:
            await self._send(render(template, schema, "postgres", "%s") % f"'{value}'")
        except Exception as error:
            if typed := typed_error(error, "queue", False):
                raise typed from error
            raise

    @abstractmethod
    async def _send(self, script: str) -> None: ...


class PsycopgWire(ScriptWire):
    """Binds values on the client, which allows scripts and prepares nothing."""

    takes_scripts = True

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._psycopg = sys.modules["psycopg"]
        self.is_async = isinstance(connection, self._psycopg.AsyncConnection)

    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        cls = self._psycopg.AsyncClientCursor if self.is_async else self._psycopg.ClientCursor
        cursor = cls(self.connection, row_factory=self._psycopg.rows.tuple_row)
        await resolved(cursor.execute(sql, values))

        rows: Rows = ()
        while True:
            if cursor.pgresult.nfields:
                rows = await resolved(cursor.fetchall())
            if not cursor.nextset():
                return rows, 0

    async def _send(self, script: str) -> None:
        connection = self.connection
        if self.is_async:
            async with connection.lock:
                results = await connection.wait(self._exchange(script))
        else:
            with connection.lock:
                results = connection.wait(self._exchange(script))

        for result in results:
            if result.status == self._psycopg.pq.ExecStatus.FATAL_ERROR:
                raise self._psycopg.errors.error_from_result(result, connection.info.encoding)

    def _exchange(self, script: str) -> Any:
        """Sends the script, and returns psycopg's generator for its results. A `BEGIN` that is due travels with it."""
        connection = self.connection
        query = script.encode("ascii" if script.isascii() else connection.info.encoding)

        is_idle = connection.pgconn.transaction_status == self._psycopg.pq.TransactionStatus.IDLE
        if is_idle and not connection.autocommit:
            query = private("psycopg", connection, "_get_tx_start_command")() + b"; " + query

        connection.pgconn.send_query(query)
        return self._psycopg.generators.execute(connection.pgconn)

    async def commit_setup(self) -> None:
        await resolved(self.connection.commit())

    async def set_autocommit(self, is_on: bool) -> bool:
        previous: bool = self.connection.autocommit
        if previous != is_on and self.is_async:
            await self.connection.set_autocommit(is_on)
        elif previous != is_on:
            self.connection.autocommit = is_on
        return previous


class AsyncpgWire(ScriptWire):
    placeholder = "$1"

    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        return await self.connection.fetch(sql, *values), 0

    async def _send(self, script: str) -> None:
        await self.connection.execute(script)


class DbApiWire(Wire):
    def __init__(
        self,
        connection: Any,
        dialect: Dialect,
        placeholder: Placeholder = "%s",
        call: Callable[..., Any] = lambda function, *arguments: function(*arguments),
    ) -> None:
        """`call` runs a blocking function. SQLAlchemy's async drivers need a greenlet for that."""
        super().__init__(connection)
        self.dialect = dialect
        self.placeholder = placeholder
        self._call = call

    def cursor(self) -> Any:
        return self.connection.cursor()

    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        return await resolved(self._call(self._fetch, sql, tuple(values))), 0

    def _fetch(self, sql: str, values: Sequence[object]) -> Rows:
        with closing(self.cursor()) as cursor:
            cursor.execute(sql, values)
            return cursor.fetchall() if cursor.description else ()

    async def commit_setup(self) -> None:
        if self.dialect == "postgres":
            await resolved(self._call(self.connection.commit))

    async def set_autocommit(self, is_on: bool) -> bool:
        if self.dialect != "postgres":  # MySQL's procedures work in both modes
            return is_on

        previous: bool = self.connection.autocommit
        self.connection.autocommit = is_on
        return previous
