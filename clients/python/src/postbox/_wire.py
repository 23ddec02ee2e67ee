"""Runs a worker's own statements directly on the driver's connection, below any ORM and its guard."""

import inspect
import re
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from typing import Any

from postbox._executor import Dialect, Executor, Placeholder, Rows, render, with_typed_errors
from postbox._versions import private

_UUID = re.compile("[-0-9a-f]{36}")


async def resolved(result: Any) -> Any:
    """The result of a method that is async in some drivers."""
    return await result if inspect.isawaitable(result) else result


def _script_of(schema: str, statements: Sequence[str], lease_id: str) -> str:
    """PostgreSQL takes several statements only without parameters. A UUID is safe to write into the text."""
    if not _UUID.fullmatch(lease_id):
        raise ValueError(f"the lease's id {lease_id!r} is not a UUID; hint: run `postbox migrate`")
    return render("; ".join(statements), schema, "postgres", "%s") % f"'{lease_id}'"


class Wire(Executor):
    # Whether `run_all` takes one round trip, because the driver writes the values into the statements.
    binds_on_client = False
    # Whether the connection to MySQL has a character set that lacks some characters.
    is_lossy = False

    def __init__(self, connection: Any) -> None:
        self.connection = connection

    async def run_all(self, schema: str, statements: Sequence[str], *values: object) -> Rows:
        """Runs statements of the queue, of which at most one takes values. Returns the last rows."""
        last: Rows = ()
        for statement in ["; ".join(statements)] if self.binds_on_client else statements:
            rows, _ = await self.run(schema, "queue", statement, values if "?" in statement else ())
            last = rows or last
        return last

    async def run_for_lease(self, schema: str, statements: Sequence[str], lease_id: str) -> Rows:
        """`run_all` for the statements around each handler. On PostgreSQL, a driver may skip their rows."""
        return await self.run_all(schema, statements, lease_id)

    async def fetch_binary(self, schema: str, statement: str, *values: object) -> Rows:
        """Runs a query of the queue, and reads its rows in binary if the driver allows that."""
        return await self.run_all(schema, [statement], *values)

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


class PsycopgWire(Wire):
    """Prepares nothing, because a pooler's next session would lack the statement."""

    binds_on_client = True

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

    async def fetch_binary(self, schema: str, statement: str, *values: object) -> Rows:
        """Only a cursor that binds on the server can ask for binary rows."""
        cls = self._psycopg.AsyncCursor if self.is_async else self._psycopg.Cursor
        cursor = cls(self.connection, row_factory=self._psycopg.rows.tuple_row)

        async def fetch() -> Rows:
            sql = render(statement, schema, self.dialect, self.placeholder)
            await resolved(cursor.execute(sql, values, prepare=False, binary=True))
            rows: Rows = await resolved(cursor.fetchall())
            return rows

        return await with_typed_errors(fetch(), "queue")

    async def run_for_lease(self, schema: str, statements: Sequence[str], lease_id: str) -> Rows:
        await with_typed_errors(self._send(_script_of(schema, statements, lease_id)), "queue")
        return ()

    async def _send(self, script: str) -> None:
        """A cursor would cost more than the rest of the round trip."""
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


class AsyncpgWire(Wire):
    placeholder = "$1"

    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        return await self.connection.fetch(sql, *values), 0

    async def run_for_lease(self, schema: str, statements: Sequence[str], lease_id: str) -> Rows:
        await with_typed_errors(self.connection.execute(_script_of(schema, statements, lease_id)), "queue")
        return ()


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
