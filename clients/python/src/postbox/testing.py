"""Test helpers that need no relay, broker or queue."""

import sys
from collections.abc import Coroutine
from datetime import UTC, datetime, timedelta
from typing import Any, Self

from postbox._arguments import arguments_of, with_defaults
from postbox._dialects import require_postgres
from postbox._event import Event, ReceivedEvent, TypedEvent
from postbox._executor import Executor, run_blocking
from postbox._test_relay import COLUMNS, Relay, event_in_outbox
from postbox._test_transaction import run_handler
from postbox._transaction import AsyncTransaction, Pending, Transaction, attach, call_async
from postbox._worker.carrier import unwrapped
from postbox._worker.consumer import AnyConsumer, AsyncConsumer, Consumer
from postbox._worker.lease import event_of

__all__ = ["AsyncTestRelay", "TestRelay", "handle", "handle_async", "published", "published_async"]


_PUBLISHED = f"""SELECT {COLUMNS["postgres"]}
FROM @outbox
WHERE txid = pg_current_xact_id()
ORDER BY id"""


def published(tx: Transaction, *, schema: str = "postbox") -> list[ReceivedEvent]:
    """Returns the events that a PostgreSQL transaction has published, in order. The role must be able to read them.

    [event] = published(tx)
    assert event.typed(OrderPlaced) == OrderPlaced(42, 10)
    """
    return run_blocking(_published(attach(tx), schema))


def published_async(tx: AsyncTransaction, *, schema: str = "postbox") -> Coroutine[Any, Any, list[ReceivedEvent]]:
    """`published` for async drivers."""
    return call_async(tx, lambda db: _published(db, schema))


def handle[Tx](consumer: Consumer[Tx], tx: Tx, event: Event | TypedEvent | ReceivedEvent) -> None:
    """Runs the consumer's middleware and handler for the event in `tx`, after a round trip through JSON.

    `tx` may be a mock. The handler's exceptions reach you. `NotInTransaction` means that the handler has ended the
    transaction, or has swallowed an error that aborted it. A type without a handler is ignored, as in production.
    A handler that takes a list gets a list of this one event.
    """
    run_blocking(_handle(consumer, tx, event))


def handle_async[Tx](
    consumer: AsyncConsumer[Tx], tx: Tx, event: Event | TypedEvent | ReceivedEvent
) -> Coroutine[Any, Any, None]:
    """`handle` for async consumers."""
    return Pending(lambda: _handle(consumer, tx, event), spoil=lambda: None)


class TestRelay:
    """Runs the events that a test publishes from now on through the consumers' handlers, in place of a relay.

        relay = TestRelay(tx, billing, shipping)
        place_order(tx)
        relay.drain()

    Each handler runs in a savepoint of `tx`, or in a transaction of its own if `tx` has none. `schema` defaults to the
    first consumer's.

    A consumer ignores and fails the same events as in production.
    """

    __test__ = False  # for pytest

    def __init__(self, tx: Transaction, *consumers: Consumer[Any], schema: str | None = None) -> None:
        self._relay = Relay(tx, consumers, schema, is_async=False)
        run_blocking(self._relay.start())

    def drain(self) -> list[ReceivedEvent]:
        """Delivers and returns the events that are due, including those that the handlers publish.

        A handler's exception reaches you. Its writes are undone, and the next call retries its event.
        A handler that takes a list gets the due events in lists of up to `batch`, and a list is retried as a whole.
        """
        return run_blocking(self._relay.drain())

    def advance(self, time: timedelta) -> None:
        """Moves this relay's clock, so that the next `drain` delivers the delayed events that are then due."""
        run_blocking(self._relay.advance(time))


class AsyncTestRelay:
    """`TestRelay` for async consumers. Create it with `await AsyncTestRelay.start(tx, consumer)`."""

    def __init__(self, *, _relay: Relay) -> None:
        self._relay = _relay

    @classmethod
    async def start(cls, tx: AsyncTransaction, *consumers: AsyncConsumer[Any], schema: str | None = None) -> Self:
        relay = Relay(tx, consumers, schema, is_async=True)
        await relay.start()
        return cls(_relay=relay)

    async def drain(self) -> list[ReceivedEvent]:
        """See `TestRelay.drain`."""
        return await self._relay.drain()

    async def advance(self, time: timedelta) -> None:
        """See `TestRelay.advance`."""
        await self._relay.advance(time)


async def _handle(consumer: AnyConsumer, tx: Any, event: Event | TypedEvent | ReceivedEvent) -> None:
    received = _received(event)
    if not consumer._handlers.takes(received.event_type):
        return

    await unwrapped(run_handler(consumer, tx, [received]))


async def _published(db: Executor, schema: str) -> list[ReceivedEvent]:
    require_postgres(db.dialect, "this test helper")
    rows, _ = await db.run(schema, "outbox", _PUBLISHED)
    return [event_in_outbox(row) for row in rows]


def _received(event: Event | TypedEvent | ReceivedEvent) -> ReceivedEvent:
    if isinstance(event, ReceivedEvent):
        return event
    row = with_defaults(arguments_of(event), sys.maxsize)
    payload = row["payload"].encode() if "payload" in row else row.get("payload_binary")
    return event_of({**row, "payload": payload, "topic": "", "attempts": 0}, datetime.now(UTC))
