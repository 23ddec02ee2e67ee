"""Test helpers that need no relay, broker or queue."""

import sys
from collections.abc import Coroutine
from contextlib import AbstractContextManager, nullcontext
from importlib import import_module
from typing import Any, TypeVar

from postbox._arguments import arguments_of, with_defaults
from postbox._dialects import require_postgres
from postbox._errors import NotInTransaction
from postbox._event import Event, ReceivedEvent, TypedEvent
from postbox._executor import Executor, run_blocking
from postbox._guard import Guard
from postbox._transaction import AsyncTransaction, Transaction, attach, call_async
from postbox._wire import resolved
from postbox._worker.api import AsyncWorker, Worker
from postbox._worker.handlers import Handlers
from postbox._worker.lease import EVENT_COLUMNS, event_of

__all__ = ["handle", "handle_async", "published", "published_async"]

_Tx = TypeVar("_Tx")

_PUBLISHED = """SELECT event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version,
  content_type, (SELECT coalesce(json_object_agg(key, value), '{}')::text FROM jsonb_each_text(headers)
    WHERE value IS NOT NULL),
  coalesce(payload_binary, convert_to(payload::text, 'UTF8')), '', 0
FROM @outbox WHERE txid = pg_current_xact_id() ORDER BY id"""


def published(tx: Transaction, *, schema: str = "postbox") -> list[ReceivedEvent]:
    """Returns the events that a PostgreSQL transaction has published, in order. The role must be able to read them.

    [event] = published(tx)
    assert event.typed(OrderPlaced) == OrderPlaced(42, 10)
    """
    return run_blocking(_published(attach(tx), schema))


def published_async(tx: AsyncTransaction, *, schema: str = "postbox") -> Coroutine[Any, Any, list[ReceivedEvent]]:
    """`published` for async drivers."""
    return call_async(tx, lambda db: _published(db, schema))


def handle(worker: Worker[_Tx], tx: _Tx, event: Event | TypedEvent | ReceivedEvent) -> None:
    """Runs the worker's middleware and handler for the event in `tx`, after a round trip through JSON.

    The handler's exceptions reach you. `NotInTransaction` means that it has ended the transaction, or has swallowed an
    error that aborted it.
    """
    run_blocking(_handle(worker._handlers, attach(tx), tx, _received(event)))


def handle_async(
    worker: AsyncWorker[_Tx], tx: _Tx, event: Event | TypedEvent | ReceivedEvent
) -> Coroutine[Any, Any, None]:
    """`handle` for async workers."""
    return call_async(tx, lambda db: _handle(worker._handlers, db, tx, _received(event)))


async def _handle(handlers: Handlers, db: Executor, tx: Any, event: ReceivedEvent) -> None:
    has_savepoint = db.dialect != "sqlite"  # SQLite commits when it releases a savepoint that preceded all writes
    if has_savepoint:
        await db.execute("SAVEPOINT postbox_test", ())

    guard = Guard()
    try:
        with _guarded(tx, guard) as handle:
            await handlers.handle(handle, event)
        guard.check()
    finally:
        guard.close()

    if hasattr(tx, "flush"):
        await resolved(tx.flush())

    try:
        if has_savepoint:
            await db.execute("RELEASE SAVEPOINT postbox_test", ())
    except Exception as error:
        raise NotInTransaction(
            "the handler ended or aborted its transaction; hint: leave commit and rollback to the worker, and catch "
            "database errors around a savepoint"
        ) from error


def _guarded(tx: Any, guard: Guard) -> AbstractContextManager[Any]:
    """The handle that the driver's adapter would give a handler. Django's atomic block needs none."""
    for base in tx.__class__.__mro__:
        package = base.__module__.partition(".")[0]
        if package in ("asyncpg", "psycopg", "pymysql", "sqlalchemy"):
            handle: AbstractContextManager[Any] = import_module(f"postbox.{package}")._guarded(tx, guard)
            return handle
    return nullcontext(tx)


async def _published(db: Executor, schema: str) -> list[ReceivedEvent]:
    require_postgres(db.dialect, "this test helper")
    rows, _ = await db.run(schema, "outbox", _PUBLISHED)
    return [event_of(dict(zip(EVENT_COLUMNS, row, strict=True))) for row in rows]


def _received(event: Event | TypedEvent | ReceivedEvent) -> ReceivedEvent:
    if isinstance(event, ReceivedEvent):
        return event
    row = with_defaults(arguments_of(event), sys.maxsize)
    payload = row["payload"].encode() if "payload" in row else row.get("payload_binary")
    return event_of({**row, "payload": payload, "topic": "", "attempts": 0})
