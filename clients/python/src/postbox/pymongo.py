"""The outbox and the inbox on MongoDB, for PyMongo's blocking and async clients.

PyMongo's errors pass unchanged, so that `with_transaction` recognises their labels and retries.
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any, NoReturn

from pymongo.asynchronous.client_session import AsyncClientSession
from pymongo.asynchronous.database import AsyncDatabase
from pymongo.client_session import ClientSession
from pymongo.database import Database

from postbox._errors import NotInTransaction
from postbox._event import Event, Id, TypedEvent
from postbox._mongodb import inbox_upsert, outbox_documents
from postbox._outbox import PAYLOAD_BYTES_MAX
from postbox._schedule import Schedule, unsupported
from postbox._transaction import Pending

__all__ = ["AsyncInbox", "AsyncOutbox", "Inbox", "Outbox"]


class _WithoutSchedules:
    def store_schedule(self, tx: object, schedule: Schedule) -> NoReturn:
        """Raises `TypeError`, because schedules need PostgreSQL or MySQL."""
        raise unsupported("MongoDB")

    def remove_schedule(self, tx: object, name: str) -> NoReturn:
        """Raises `TypeError`, because schedules need PostgreSQL or MySQL."""
        raise unsupported("MongoDB")


class Outbox(_WithoutSchedules):
    """Publishes events in your transactions, into a collection of `database`. Create it once and share it.

        outbox = postbox.pymongo.Outbox(client.shop)

        def place(tx: ClientSession) -> str:
            client.shop.orders.insert_one({"_id": 42, "total": 10}, session=tx)
            return outbox.publish(tx, OrderPlaced(42, 10))

        session.with_transaction(place)

    Every method raises `NotInTransaction` unless `tx` is a session in a transaction. An event's `delay` counts from
    this host's clock. `ordered` has no effect, because the change stream is always in commit order.
    """

    def __init__(
        self, database: Database[Any], *, collection: str = "outbox", payload_bytes_max: int = PAYLOAD_BYTES_MAX
    ) -> None:
        _check_database(database, Database)
        self._collection = database[collection]
        self._payload_bytes_max = payload_bytes_max

    def publish(self, tx: ClientSession, event: Event | TypedEvent) -> str:
        """Writes the event and returns its id. The event is delivered if and only if `tx` commits.

        Raises `InvalidEvent` or `PayloadTooLarge`.
        """
        return self.publish_all(tx, [event])[0]

    def publish_all(self, tx: ClientSession, events: Iterable[Event | TypedEvent]) -> list[str]:
        """Publishes the events in this order with one `insert_many`, and returns their ids."""
        _check_transaction(tx, ClientSession)
        if documents := outbox_documents(events, self._payload_bytes_max):
            self._collection.insert_many(documents, ordered=True, session=tx)
        return [document["_id"] for document in documents]


class AsyncOutbox(_WithoutSchedules):
    """`Outbox` for `AsyncMongoClient`. If a result is dropped without `await`, the transaction fails to commit."""

    def __init__(
        self, database: AsyncDatabase[Any], *, collection: str = "outbox", payload_bytes_max: int = PAYLOAD_BYTES_MAX
    ) -> None:
        _check_database(database, AsyncDatabase)
        self._collection = database[collection]
        self._payload_bytes_max = payload_bytes_max

    def publish(self, tx: AsyncClientSession, event: Event | TypedEvent) -> Coroutine[Any, Any, str]:
        """See `Outbox.publish`."""

        async def publish() -> str:
            return (await self._publish_all(tx, [event]))[0]

        return _call_async(tx, publish)

    def publish_all(
        self, tx: AsyncClientSession, events: Iterable[Event | TypedEvent]
    ) -> Coroutine[Any, Any, list[str]]:
        """See `Outbox.publish_all`."""
        return _call_async(tx, lambda: self._publish_all(tx, events))

    async def _publish_all(self, tx: AsyncClientSession, events: Iterable[Event | TypedEvent]) -> list[str]:
        if documents := outbox_documents(events, self._payload_bytes_max):
            await self._collection.insert_many(documents, ordered=True, session=tx)
        return [document["_id"] for document in documents]


class Inbox:
    """Records the events that a consumer has applied, in a collection of `database`.

        def bill(tx: ClientSession) -> None:
            if inbox.once(tx, event.event_id):
                client.shop.invoices.insert_one({"order_id": 42, "total": 10}, session=tx)

        session.with_transaction(bill)

    `postbox migrate inbox` creates the index that expires old records.
    """

    def __init__(self, database: Database[Any], consumer: str, *, collection: str = "postbox_inbox") -> None:
        _check_database(database, Database)
        self._collection = database[collection]
        self._consumer = consumer

    def once(self, tx: ClientSession, event_id: Id) -> bool:
        """Returns true if the event is new: apply it in `tx`. The id has any form, but `InvalidId` if it is empty.

        Raises `NotInTransaction` unless `tx` is a session in a transaction. If two transactions record the same event,
        one fails with a write conflict, which `with_transaction` retries.
        """
        _check_transaction(tx, ClientSession)
        key, update = inbox_upsert(self._consumer, event_id)
        return self._collection.update_one(key, update, upsert=True, session=tx).upserted_id is not None


class AsyncInbox:
    """`Inbox` for `AsyncMongoClient`. Testing a result without `await` raises `TypeError`."""

    def __init__(self, database: AsyncDatabase[Any], consumer: str, *, collection: str = "postbox_inbox") -> None:
        _check_database(database, AsyncDatabase)
        self._collection = database[collection]
        self._consumer = consumer

    def once(self, tx: AsyncClientSession, event_id: Id) -> Coroutine[Any, Any, bool]:
        """See `Inbox.once`."""
        return _call_async(tx, lambda: self._once(tx, event_id))

    async def _once(self, tx: AsyncClientSession, event_id: Id) -> bool:
        key, update = inbox_upsert(self._consumer, event_id)
        return (await self._collection.update_one(key, update, upsert=True, session=tx)).upserted_id is not None


def _check_database(database: object, expected: type) -> None:
    """A blocking call on an async database would return without writing anything."""
    if not isinstance(database, expected):
        raise TypeError(
            f"{type(database).__name__} is not PyMongo's {expected.__name__}; hint: pass `client[name]`, and use "
            "AsyncOutbox and AsyncInbox only with AsyncMongoClient"
        )


def _check_transaction(tx: object, expected: type) -> None:
    if not isinstance(tx, ClientSession | AsyncClientSession):
        raise NotInTransaction(
            f"{type(tx).__name__} is not a session of PyMongo; hint: pass the session that writes your data"
        )
    if not isinstance(tx, expected):
        is_async = isinstance(tx, AsyncClientSession)
        kind, classes = ("async", "AsyncOutbox or AsyncInbox") if is_async else ("blocking", "Outbox or Inbox")
        raise TypeError(f"{type(tx).__name__} is {kind}; hint: use {classes}")
    if not tx.in_transaction:
        raise NotInTransaction("the session is not in a transaction; hint: use `session.with_transaction(callback)`")


def _call_async[T](tx: AsyncClientSession, operation: Callable[[], Awaitable[T]]) -> Coroutine[Any, Any, T]:
    """Checks the transaction at once, and runs `operation` when the result is awaited."""
    _check_transaction(tx, AsyncClientSession)

    async def run() -> T:
        # A task may start after the transaction has ended, and its write would then commit on its own.
        _check_transaction(tx, AsyncClientSession)
        return await operation()

    return Pending(run, lambda: _spoil(tx))


def _spoil(tx: AsyncClientSession) -> None:
    """Makes the transaction's commit raise an error, and leaves the session usable for the next one.

    Aborting would not do: it needs an `await`, and `with_transaction` then returns as if it had committed.
    """

    async def abort() -> None:
        del vars(tx)["commit_transaction"], vars(tx)["abort_transaction"]
        await tx.abort_transaction()

    async def refuse() -> NoReturn:
        await abort()
        raise RuntimeError("a call of postbox in this transaction was never awaited; hint: add `await`")

    if tx.in_transaction:
        vars(tx).update(commit_transaction=refuse, abort_transaction=abort)
