"""Test helpers that need no relay, broker or queue."""

import sys
from collections.abc import Coroutine
from typing import Any, TypeVar

from postbox._arguments import arguments_of, with_defaults
from postbox._dialects import require_postgres
from postbox._event import Event, ReceivedEvent, TypedEvent
from postbox._executor import Executor, run_blocking
from postbox._queue import event_of
from postbox._transaction import AsyncTransaction, Transaction, attach, call_async
from postbox._worker import AsyncWorker, Worker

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
    """Runs the worker's handler for the event in `tx`, after a round trip through JSON. Its exceptions reach you."""
    attach(tx)
    run_blocking(worker._handle(tx, _received(event)))


def handle_async(
    worker: AsyncWorker[_Tx], tx: _Tx, event: Event | TypedEvent | ReceivedEvent
) -> Coroutine[Any, Any, None]:
    """`handle` for async workers."""
    return call_async(tx, lambda _: worker._handle(tx, _received(event)))


async def _published(db: Executor, schema: str) -> list[ReceivedEvent]:
    require_postgres(db.dialect, "this test helper")
    rows, _ = await db.run(schema, "outbox", _PUBLISHED)
    return [event_of(row) for row in rows]


def _received(event: Event | TypedEvent | ReceivedEvent) -> ReceivedEvent:
    if isinstance(event, ReceivedEvent):
        return event
    row = with_defaults(arguments_of(event), sys.maxsize)
    payload = row["payload"].encode() if "payload" in row else row.get("payload_binary")
    names = ["event_id", "event_type", "aggregate_type", "aggregate_id", "aggregate_seq", "schema_version"]
    return event_of([*map(row.get, names), row["content_type"], row["headers"], payload, "", 0])
