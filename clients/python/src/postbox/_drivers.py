"""An executor for each driver. Each refuses a connection outside a transaction, without a round trip.

A connection that would begin a transaction implicitly is refused too. Publishing after the commit would otherwise look
like success, and the event would be rolled back when the connection closes. A session of SQLAlchemy that has never
committed is the exception, because applications rarely call its `begin`.

The drivers are optional, so this module imports them only once it has been given one of their objects.
"""

import socket
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, closing
from typing import Any

from postbox import _django_aliases, _unfinished
from postbox._call_site import place, warn_once
from postbox._errors import NotInTransaction
from postbox._executor import Dialect, Executor, Placeholder, Rows
from postbox._versions import private

# libpq's transaction states.
_IDLE = 0
_ACTIVE = 1
# The flag SERVER_STATUS_IN_TRANS of MySQL's protocol.
IN_TRANSACTION = 1
_DIALECTS: dict[str, Dialect] = {"postgresql": "postgres", "mysql": "mysql", "mariadb": "mysql", "sqlite": "sqlite"}
PLACEHOLDERS: dict[str, Placeholder] = {"format": "%s", "pyformat": "%s", "qmark": "?", "numeric_dollar": "$1"}


def _outside(hint: str) -> NotInTransaction:
    return NotInTransaction(f"the connection is not in a transaction; hint: {hint}")


def dialect_of(name: str) -> Dialect:
    if name not in _DIALECTS:
        raise TypeError(f"postbox does not support the database {name}")
    return _DIALECTS[name]


class AsyncExecutor(Executor):
    """Checks the transaction when it is created, which must not need an `await`."""

    async def prepare(self) -> None:
        """Runs once, before the first statement."""

    def spoil(self) -> None:
        """Makes the transaction's commit raise an error."""


def open_blocks(connection: Any) -> int:
    """The depth of psycopg's `with connection.transaction()`."""
    return int(private("psycopg", connection, "_num_transactions"))


class Psycopg(Executor):
    def __init__(self, connection: Any, may_begin: bool = False) -> None:
        state = connection.pgconn.transaction_status
        # A busy connection is in a pipeline or serves another task, so only psycopg's count of blocks can tell.
        is_outside = state == _IDLE or (state == _ACTIVE and connection.autocommit and not open_blocks(connection))
        if is_outside and not may_begin:
            raise _outside("use `with connection.transaction():`")
        self.connection = connection
        psycopg = sys.modules["psycopg"]
        self.tuple_row = psycopg.rows.tuple_row
        has_raw_cursors = hasattr(psycopg, "RawCursor")  # from version 3.2
        if has_raw_cursors and issubclass(connection.cursor_factory, (psycopg.RawCursor, psycopg.AsyncRawCursor)):
            self.placeholder = "$1"

    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        cursor = self.connection.cursor(row_factory=self.tuple_row).execute(sql, values)
        return cursor.fetchall() if sql.startswith("SELECT") else (), 0


class AsyncPsycopg(Psycopg, AsyncExecutor):
    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        cursor = await self.connection.cursor(row_factory=self.tuple_row).execute(sql, values)
        return await cursor.fetchall() if sql.startswith("SELECT") else (), 0

    def spoil(self) -> None:
        _disconnect(self.connection)


class Asyncpg(AsyncExecutor):
    placeholder = "$1"

    def __init__(self, connection: Any) -> None:
        if not connection.is_in_transaction():
            raise _outside("use `async with connection.transaction():`")
        self.connection = connection

    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        return await self.connection.fetch(sql, *values), 0

    def spoil(self) -> None:
        _disconnect(self.connection)


def _disconnect(connection: Any) -> None:
    """Ends the transaction of an async connection of psycopg or asyncpg, if it has one."""
    if not hasattr(connection, "pgconn"):
        if connection.is_in_transaction():
            connection.terminate()
    elif not connection.closed and connection.pgconn.transaction_status != _IDLE:
        # psycopg's transaction block ends without an error if it knows that the connection is closed.
        with socket.socket(fileno=socket.dup(connection.fileno())) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)


class _DbApi(Executor):
    def cursor(self) -> Any:
        return self.connection.cursor()

    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        with closing(self.cursor()) as cursor:
            cursor.execute(sql, values)
            return cursor.fetchall() if cursor.description else (), cursor.rowcount


class PyMySQL(_DbApi):
    dialect = "mysql"

    def __init__(self, connection: Any) -> None:
        if not connection.server_status & IN_TRANSACTION:
            raise _outside("call `connection.begin()` first")
        self.connection = connection

    def cursor(self) -> Any:
        return self.connection.cursor(sys.modules["pymysql"].cursors.Cursor)


class Sqlite(_DbApi):
    dialect = "sqlite"
    placeholder = "?"

    def __init__(self, connection: Any) -> None:
        if not connection.in_transaction:
            raise _outside("execute `BEGIN IMMEDIATE` first")
        self.connection = connection

    def cursor(self) -> Any:
        cursor = self.connection.cursor()
        cursor.row_factory = None
        return cursor


class Django(_DbApi):
    def __init__(self, connection: Any) -> None:
        if not connection.in_atomic_block:
            if alias := _django_aliases.alias_in_transaction():
                raise _outside(f"pass connections[{alias!r}], which has the open transaction")
            raise _outside(f"use `with transaction.atomic(using={connection.alias!r}):`")
        self.connection = connection
        self.dialect = dialect_of(connection.vendor)

    @property
    def driver(self) -> Any:
        return self.connection.connection

    def publishing(self) -> AbstractContextManager[None]:
        return _django_aliases.publishing(self.connection)


class SQLAlchemy(Executor):
    """Takes a `Connection`."""

    def __init__(self, connection: Any) -> None:
        if not connection.in_transaction():
            raise _outside("use `with engine.begin() as connection:`")
        self.adopt(connection)
        self.connection = connection

    @property
    def driver(self) -> Any:
        return getattr(self.connection, "sync_connection", self.connection).connection.driver_connection

    def adopt(self, connection: Any) -> None:
        dialect = connection.dialect
        driver = connection.connection.dbapi_connection
        self.dialect = dialect_of(dialect.name)
        self.placeholder = PLACEHOLDERS[dialect.paramstyle]
        # On SQLite, the usual recipe turns autocommit on and sends BEGIN itself.
        if _autocommits(dialect, driver) and not (self.dialect == "sqlite" and driver.in_transaction):
            raise _outside("its isolation level is AUTOCOMMIT, so choose another")

    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        return _read(self.connection.exec_driver_sql(sql, tuple(values)))


def _autocommits(dialect: Any, driver: Any) -> bool:
    if getattr(driver, "autocommit", None) is True:  # SQLAlchemy does not look at this attribute of sqlite3
        return True
    if hasattr(dialect, "detect_autocommit_setting"):  # from SQLAlchemy 2.0.43
        return bool(dialect.detect_autocommit_setting(driver))
    if dialect.name == "sqlite":
        return driver.isolation_level is None
    if callable(driver.autocommit):  # most of MySQL's drivers
        return bool(getattr(driver, "driver_connection", driver).get_autocommit())
    return bool(driver.autocommit)


def _read(result: Any) -> tuple[Rows, int]:
    return (result.all(), 0) if result.returns_rows else ((), result.rowcount)


def _is_scoped(session: Any) -> bool:
    return not hasattr(session, "in_transaction")


def _is_before_flush(session: Any) -> bool:
    """A flush runs its `before_flush` hooks, and then begins a subtransaction for its statements and other hooks."""
    if not private("sqlalchemy", session, "_flushing"):
        return False
    return bool(private("sqlalchemy", session, "_transaction").origin.name != "SUBTRANSACTION")


def _autobegin(session: Any, hint: str) -> None:
    """Begins a transaction in a blocking session that has none, as a query would. That needs no round trip."""
    if session.in_transaction():
        return

    is_handlers = hasattr(session, "_postbox_guard")  # only the consumer begins the transaction of such a session
    if is_handlers or not session.autobegin:
        raise _outside(hint)
    if _unfinished.has_committed(session):
        raise _outside(f"call postbox before the session's commit, or for another transaction, {hint}")

    _unfinished.begun_by_postbox.add(private("sqlalchemy", session, "_autobegin_t")())


class SQLAlchemySession(SQLAlchemy):
    def __init__(self, session: Any) -> None:
        session = session() if _is_scoped(session) else session
        _autobegin(session, "use `with session.begin():`")
        # Pending updates must lock their rows before the event is written, or its aggregate's order is not kept.
        if not private("sqlalchemy", session, "_flushing"):
            session.flush()
        super().__init__(session.connection())
        self.session = session

    def after_publish(self) -> None:
        _unfinished.watch(self.session)

        # SQLite has one writer at a time, so it needs no row lock.
        if self.dialect != "sqlite" and _is_before_flush(self.session):
            warn_once(
                f"{place()} publishes from before_flush, where the session's updates have not locked their rows, so "
                "an aggregate's events may be delivered out of order; hint: publish from after_flush"
            )


class AsyncSQLAlchemy(SQLAlchemy, AsyncExecutor):
    def __init__(self, connection: Any) -> None:
        if connection.sync_connection is None or not connection.in_transaction():
            raise _outside("use `async with engine.begin() as connection:`")
        self.adopt(connection.sync_connection)
        self.connection = connection

    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        return _read(await self.connection.exec_driver_sql(sql, tuple(values)))

    def spoil(self) -> None:
        if self.connection.in_transaction():
            _disconnect(self.connection.sync_connection.connection.driver_connection)


class AsyncSQLAlchemySession(AsyncSQLAlchemy):
    def __init__(self, session: Any) -> None:
        self.session = session() if _is_scoped(session) else session
        _autobegin(self.session.sync_session, "use `async with session.begin():`")
        self.transaction = self.session.sync_session.get_transaction()

    async def prepare(self) -> None:
        await self.session.flush()  # for the same reason as in a blocking session
        super().__init__(await self.session.connection())

    def after_publish(self) -> None:
        # An async session closes in a task of its own, which cannot see whether an exception explains the rollback.
        # So only the transactions that may follow the application's last commit are watched.
        if self.transaction in _unfinished.begun_by_postbox:
            _unfinished.watch(self.session.sync_session)

    def spoil(self) -> None:
        from sqlalchemy import event

        def refuse(session: Any) -> None:
            if session.get_transaction() is self.transaction:
                raise RuntimeError("a call of postbox in this transaction was never awaited; hint: add `await`")

        event.listen(self.session.sync_session, "before_commit", refuse)
