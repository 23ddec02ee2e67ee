"""The publisher's API."""

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

from postbox import _django_aliases, _json, _mysql, _postgres, _schedule, _unfinished
from postbox._arguments import Arguments, arguments_of, id_text
from postbox._dialects import STATEMENTS, require_postgres
from postbox._event import Event, Id, TypedEvent
from postbox._executor import Executor, run_blocking
from postbox._schedule import Schedule
from postbox._transaction import AsyncTransaction, Transaction, attach, call_async

# Most brokers limit a message to about 1 MB. This leaves 16 KiB of that for the envelope and the headers.
PAYLOAD_BYTES_MAX = 1_000_000 - 16 * 1024


class _Outbox:
    def __init__(self, *, schema: str | None = None, payload_bytes_max: int = PAYLOAD_BYTES_MAX) -> None:
        """`schema` is unquoted. It is the database on MySQL, and the table prefix on SQLite.

        The default is `postbox`. On MySQL, the default refuses an outbox that belongs to another database than the
        connection's.

        `payload_bytes_max` applies on MySQL and SQLite. On PostgreSQL, the SQL function `payload_max` sets the limit.
        """
        self._schema = "postbox" if schema is None else schema
        self._must_check_owner = schema is None
        self._payload_bytes_max = payload_bytes_max
        _django_aliases.watch()  # the application may have imported Django after postbox
        _unfinished.watch_commits()

    async def _publish(self, db: Executor, event: Event | TypedEvent) -> str:
        return (await self._publish_all(db, [event]))[0]

    async def _publish_all(self, db: Executor, events: Iterable[Event | TypedEvent]) -> list[str]:
        checked: list[Arguments] = [arguments_of(event) for event in events]
        if not checked:
            return []

        await self._check_owner(db)
        with db.publishing():
            event_ids = await STATEMENTS[db.dialect].publish(db, self._schema, checked, self._payload_bytes_max)
        db.after_publish()
        return event_ids

    async def _next_seq(self, db: Executor, aggregate_type: str, aggregate_id: Id) -> int:
        aggregate = (id_text(aggregate_type, "aggregate type"), id_text(aggregate_id, "aggregate id"))
        await self._check_owner(db)
        return int(await STATEMENTS[db.dialect].next_seq(db, self._schema, aggregate))

    async def _store_schedule(self, db: Executor, schedule: Schedule) -> None:
        await self._change_schedule(db, lambda: _schedule.store(db, self._schema, schedule, self._payload_bytes_max))

    async def _remove_schedule(self, db: Executor, name: str) -> None:
        await self._change_schedule(db, lambda: _schedule.remove(db, self._schema, name))

    async def _change_schedule(self, db: Executor, change: Callable[[], Awaitable[None]]) -> None:
        """A schedule must commit with the application's data, so it gets the same checks as an event."""
        if db.dialect == "sqlite":
            raise _schedule.unsupported("SQLite")

        await self._check_owner(db)
        with db.publishing():
            await change()
        db.after_publish()

    async def _check_owner(self, db: Executor) -> None:
        if self._must_check_owner and db.dialect == "mysql":
            await _mysql.check_owner(db, self._schema, None)
            self._must_check_owner = False

    async def _audit(self, db: Executor, entity: str, id: Id, action: str, data: object) -> None:
        require_postgres(db.dialect, "the audit trail")
        text = None if data is None else _json.dumps(data)
        entry = (id_text(entity, "entity"), id_text(id, "entity's id"), id_text(action, "action"), text)
        await _postgres.audit(db, self._schema, entry)


class Outbox(_Outbox):
    """Publishes events in your transactions. It holds no connection, so create it once and share it.

        with connection.transaction():
            connection.execute("INSERT INTO orders VALUES (42, 10)")
            outbox.publish(connection, OrderPlaced(42, 10))

    Every method raises `NotInTransaction` if `tx` has not begun a transaction, and `NotInstalled` without the schema.
    A session of SQLAlchemy begins its transaction by itself, as it does for a query.
    """

    def publish(self, tx: Transaction, event: Event | TypedEvent) -> str:
        """Writes the event and returns its id. The event is delivered if and only if `tx` commits.

        Raises `InvalidEvent`, `PayloadTooLarge` or `SequenceConflict`.
        """
        return run_blocking(self._publish(attach(tx), event))

    def publish_all(self, tx: Transaction, events: Iterable[Event | TypedEvent]) -> list[str]:
        """Publishes the events in this order, and returns their ids. On PostgreSQL, that takes one round trip."""
        return run_blocking(self._publish_all(attach(tx), events))

    def next_seq(self, tx: Transaction, aggregate_type: str, aggregate_id: Id) -> int:
        """Returns the aggregate's next `aggregate_seq`, from 1. Its other callers wait until `tx` ends."""
        return run_blocking(self._next_seq(attach(tx), aggregate_type, aggregate_id))

    def store_schedule(self, tx: Transaction, schedule: Schedule) -> None:
        """Adds the schedule, or replaces the one with its name, if `tx` commits. Needs PostgreSQL or MySQL.

        Raises `InvalidEvent` or `PayloadTooLarge` as `publish` does, and `PostboxError` with the SQLSTATE PB012 if the
        database refuses a field.
        """
        run_blocking(self._store_schedule(attach(tx), schedule))

    def remove_schedule(self, tx: Transaction, name: str) -> None:
        """Removes the schedule if `tx` commits. Does nothing if no schedule has this name."""
        run_blocking(self._remove_schedule(attach(tx), name))

    def audit(self, tx: Transaction, entity: str, id: Id, action: str, data: object = None) -> None:
        """Appends an entry to the audit trail, with `data` as JSON. Needs PostgreSQL and `postbox migrate audit`."""
        run_blocking(self._audit(attach(tx), entity, id, action, data))


class AsyncOutbox(_Outbox):
    """`Outbox` for async drivers. If a call's result is dropped without `await`, the transaction fails to commit."""

    def publish(self, tx: AsyncTransaction, event: Event | TypedEvent) -> Coroutine[Any, Any, str]:
        """See `Outbox.publish`."""
        return call_async(tx, lambda db: self._publish(db, event))

    def publish_all(self, tx: AsyncTransaction, events: Iterable[Event | TypedEvent]) -> Coroutine[Any, Any, list[str]]:
        """See `Outbox.publish_all`."""
        return call_async(tx, lambda db: self._publish_all(db, events))

    def next_seq(self, tx: AsyncTransaction, aggregate_type: str, aggregate_id: Id) -> Coroutine[Any, Any, int]:
        """See `Outbox.next_seq`."""
        return call_async(tx, lambda db: self._next_seq(db, aggregate_type, aggregate_id))

    def store_schedule(self, tx: AsyncTransaction, schedule: Schedule) -> Coroutine[Any, Any, None]:
        """See `Outbox.store_schedule`."""
        return call_async(tx, lambda db: self._store_schedule(db, schedule))

    def remove_schedule(self, tx: AsyncTransaction, name: str) -> Coroutine[Any, Any, None]:
        """See `Outbox.remove_schedule`."""
        return call_async(tx, lambda db: self._remove_schedule(db, name))

    def audit(
        self, tx: AsyncTransaction, entity: str, id: Id, action: str, data: object = None
    ) -> Coroutine[Any, Any, None]:
        """See `Outbox.audit`."""
        return call_async(tx, lambda db: self._audit(db, entity, id, action, data))
