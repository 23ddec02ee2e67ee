"""Runs a handler on a test's own connection or session, for `postbox.testing`."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, closing, contextmanager, nullcontext
from contextvars import copy_context
from importlib import import_module
from typing import Any
from unittest.mock import NonCallableMock

from postbox._beside import Watch
from postbox._database import Scope
from postbox._drivers import IN_TRANSACTION
from postbox._errors import NotInTransaction
from postbox._event import ReceivedEvent
from postbox._executor import Executor
from postbox._guard import Guard
from postbox._stepping import in_context
from postbox._transaction import executor_of, package_of
from postbox._wire import DbApiWire, resolved
from postbox._worker.consumer import AnyConsumer

_ENDED = (
    "the handler ended or aborted its transaction; hint: leave commit and rollback to the consumer, and catch database "
    "errors around a savepoint"
)


async def run_handler(consumer: AnyConsumer, tx: Any, events: list[ReceivedEvent]) -> None:
    """Only a handler that takes a list gets several events."""
    [call] = consumer._handlers.calls_for(events)

    package = None if isinstance(tx, NonCallableMock) else package_of(tx)
    has_sessions = package == "sqlalchemy" and not consumer._database._is_thread_local
    scope = consumer._database._scope if has_sessions else Scope()

    if not consumer._handlers.needs_transaction(events[0]):
        async with scope.without_transaction(tx):
            return await in_context(copy_context(), consumer._handlers.handle(None, call))

    async with (
        scope.handle_for(tx) as given,
        _checked(given, consumer._is_async) if package else nullcontext(given) as handle,
        scope.in_transaction(lambda: handle),
    ):
        context = copy_context()
        await in_context(context, consumer._handlers.handle(handle, call))
        if package == "sqlalchemy" and hasattr(handle, "flush"):
            await in_context(context, _flush(handle))


async def _flush(session: Any) -> None:
    await resolved(session.flush())


@asynccontextmanager
async def _checked(tx: Any, is_async: bool) -> AsyncIterator[Any]:
    db = await executor_of(tx, is_async)
    is_django = package_of(tx) == "django"
    if is_django:  # its query counts must not include the savepoint
        db = DbApiWire(db.driver, db.dialect)

    has_savepoint = db.dialect != "sqlite"  # SQLite commits when it releases a savepoint that preceded all writes
    if has_savepoint:
        await db.execute("SAVEPOINT postbox_test", ())

    guard = Guard()
    try:
        with _guarded(tx, guard) as handle, _watched(tx, db.driver, guard):
            yield handle
        guard.check()
        guard.raise_refusal()
    finally:
        guard.close()

    if is_django and tx.get_rollback():
        raise NotInTransaction(_ENDED)

    try:
        if has_savepoint:
            await db.execute("RELEASE SAVEPOINT postbox_test", ())
    except Exception as error:
        raise NotInTransaction(_ENDED) from error

    if db.dialect == "postgres":
        await _check_deferred_constraints(db)


@contextmanager
def _watched(tx: Any, driver: Any, guard: Guard) -> Iterator[None]:
    """Notices the same writes beside the transaction as a running worker."""
    is_scoped_session = package_of(tx) == "sqlalchemy" and callable(tx)  # a connection of sqlite3 is callable too
    current = tx() if is_scoped_session else tx

    aliases: AbstractContextManager[None] = nullcontext()
    if package_of(tx) == "django":
        aliases = import_module("postbox.django._link").refusing_other_aliases(tx.alias, guard)

    with aliases, Watch(current, driver, guard):
        yield


async def _check_deferred_constraints(db: Executor) -> None:
    """In production, the commit checks them. The rollback defers them again for the rest of the test."""
    await db.execute("SAVEPOINT postbox_test", ())
    try:
        await db.execute("SET CONSTRAINTS ALL IMMEDIATE", ())
    finally:
        await db.execute("ROLLBACK TO SAVEPOINT postbox_test", ())
        await db.execute("RELEASE SAVEPOINT postbox_test", ())


def _guarded(tx: Any, guard: Guard) -> AbstractContextManager[Any]:
    """The handle that the driver's adapter would give a handler. Django's atomic block needs none."""
    if package_of(tx) in ("django", "sqlite3"):
        return nullcontext(tx)

    handle: AbstractContextManager[Any] = import_module(f"postbox.{package_of(tx)}")._guarded(tx, guard)
    return handle


@asynccontextmanager
async def atomic(tx: Any, is_async: bool) -> AsyncIterator[Executor]:
    """A savepoint if `tx` is in a transaction, and otherwise a transaction that commits."""
    if package_of(tx) is None:
        await executor_of(tx, is_async)  # raises the error with its hint

    has_finished = False
    async with AsyncExitStack() as stack:
        if is_async:
            await stack.enter_async_context(_block(tx))
        else:
            stack.enter_context(_block(tx))

        yield await executor_of(tx, is_async)
        has_finished = True

    if not has_finished:  # psycopg's block swallows psycopg.Rollback
        raise NotInTransaction(_ENDED)


def _block(tx: Any) -> Any:
    match package_of(tx):
        case "psycopg" | "asyncpg":
            return tx.transaction()
        case "django":
            return import_module("django.db.transaction").atomic(tx.alias)
        case "sqlalchemy":
            current = tx() if callable(tx) else tx  # a scoped session
            return current.begin_nested() if current.in_transaction() else current.begin()
        case "pymysql":
            return _in_sql(tx, bool(tx.server_status & IN_TRANSACTION))
    return _in_sql(tx, tx.in_transaction)


@contextmanager
def _in_sql(connection: Any, is_nested: bool) -> Iterator[None]:
    with closing(connection.cursor()) as cursor:
        cursor.execute("SAVEPOINT postbox_relay" if is_nested else "BEGIN")
        try:
            yield
        except BaseException:
            cursor.execute("ROLLBACK TO SAVEPOINT postbox_relay" if is_nested else "ROLLBACK")
            raise
        cursor.execute("RELEASE SAVEPOINT postbox_relay" if is_nested else "COMMIT")
