"""Deduplication and version guards, for consumers with a loop or a webhook of their own."""

from collections.abc import Coroutine
from typing import Any, Literal

from postbox._arguments import id_text
from postbox._dialects import STATEMENTS
from postbox._errors import InvalidEvent, InvalidId
from postbox._event import Id
from postbox._executor import Executor, run_blocking
from postbox._transaction import AsyncTransaction, Transaction, attach, call_async

InOrder = Literal["apply", "duplicate", "gap"]


def event_id_text(event_id: Id) -> str:
    try:
        text = id_text(event_id, "event id")
    except InvalidEvent as error:
        raise InvalidId(str(error), "PB005") from None
    if not text:
        raise InvalidId("the event id is empty; hint: pass the producer's id", "PB005")
    return text


def _seq(seq: int | None, low: int) -> int:
    if type(seq) is not int or not low <= seq < 2**63:
        raise InvalidId(f"the sequence number is {seq!r}; hint: publish with aggregate_seq, from 1", "PB005")
    return seq


class _Inbox:
    def __init__(self, consumer: str, *, schema: str = "postbox") -> None:
        """`schema` is unquoted. It is the database on MySQL, and the table prefix on SQLite."""
        self._consumer = consumer
        self._schema = schema

    def _key(self, aggregate_type: str, aggregate_id: Id) -> tuple[str, str, str]:
        return self._consumer, id_text(aggregate_type, "aggregate type"), id_text(aggregate_id, "aggregate id")

    async def _once(self, db: Executor, event_id: Id) -> bool:
        return bool(await STATEMENTS[db.dialect].once(db, self._schema, self._consumer, event_id_text(event_id)))

    async def _in_order(
        self, db: Executor, aggregate_type: str, aggregate_id: Id, seq: int | None, event_id: Id
    ) -> InOrder:
        key = self._key(aggregate_type, aggregate_id)
        statements = STATEMENTS[db.dialect]
        result: InOrder = await statements.in_order(db, self._schema, key, _seq(seq, 1), event_id_text(event_id))
        return result

    async def _newer(self, db: Executor, aggregate_type: str, aggregate_id: Id, seq: int | None) -> bool:
        key = self._key(aggregate_type, aggregate_id)
        return bool(await STATEMENTS[db.dialect].newer(db, self._schema, key, _seq(seq, -(2**63))))


class Inbox(_Inbox):
    """Records the events that a consumer has applied. It holds no connection, and needs `postbox migrate inbox`.

        with connection.transaction():
            if inbox.once(connection, event.event_id):
                connection.execute("INSERT INTO invoices VALUES (42, 10)")

    A worker's handler must not call `once` under the worker's consumer name, because the queue has recorded the id.
    """

    def once(self, tx: Transaction, event_id: Id) -> bool:
        """Returns true if the event is new: apply it in `tx`. The id has any form, but `InvalidId` if it is empty."""
        return run_blocking(self._once(attach(tx), event_id))

    def in_order(
        self, tx: Transaction, aggregate_type: str, aggregate_id: Id, seq: int | None, event_id: Id
    ) -> InOrder:
        """Returns `"apply"` if `seq` is the aggregate's next number, and otherwise `"duplicate"` or `"gap"`.

        A gap records nothing, so have the event delivered again. Raises `InvalidId` if `seq` is `None` or below 1, and
        `SequenceConflict` if the last applied event has the same number and another id.
        """
        return run_blocking(self._in_order(attach(tx), aggregate_type, aggregate_id, seq, event_id))

    def newer(self, tx: Transaction, aggregate_type: str, aggregate_id: Id, seq: int | None) -> bool:
        """Returns true if `seq` exceeds every applied version of the aggregate. Raises `InvalidId` if it is `None`."""
        return run_blocking(self._newer(attach(tx), aggregate_type, aggregate_id, seq))


class AsyncInbox(_Inbox):
    """`Inbox` for async drivers. Testing a result without `await` raises `TypeError`."""

    def once(self, tx: AsyncTransaction, event_id: Id) -> Coroutine[Any, Any, bool]:
        """See `Inbox.once`."""
        return call_async(tx, lambda db: self._once(db, event_id))

    def in_order(
        self, tx: AsyncTransaction, aggregate_type: str, aggregate_id: Id, seq: int | None, event_id: Id
    ) -> Coroutine[Any, Any, InOrder]:
        """See `Inbox.in_order`."""
        return call_async(tx, lambda db: self._in_order(db, aggregate_type, aggregate_id, seq, event_id))

    def newer(
        self, tx: AsyncTransaction, aggregate_type: str, aggregate_id: Id, seq: int | None
    ) -> Coroutine[Any, Any, bool]:
        """See `Inbox.newer`."""
        return call_async(tx, lambda db: self._newer(db, aggregate_type, aggregate_id, seq))
