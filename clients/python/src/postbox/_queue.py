"""The receive queue's protocol on PostgreSQL and MySQL. Every step is a transaction, so it works through a pooler."""

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from postbox._database import Link
from postbox._errors import NotInTransaction
from postbox._event import ReceivedEvent
from postbox._executor import Executor

_TAKE = {
    "postgres": """SELECT lease::text, event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq,
      schema_version, content_type, headers::text, payload, topic, attempts FROM @take(?, CAST(? AS integer))""",
    "mysql": "CALL @take(?, ?)",
}
_FAIL = {"postgres": "SELECT @fail(CAST(? AS text)::uuid, ?)", "mysql": "SELECT @fail(?, ?) AS result"}
_DEFER = {
    "postgres": "SELECT @defer(CAST(? AS text)::uuid, CAST(? AS double precision), ?)",
    "mysql": "SELECT @defer(?, ?, ?) AS result",
}
_TRANSACTION_ID = "pg_current_xact_id()::text"
# The queue keeps no more of an error.
_ERROR_CHARS_MAX = 4_000


@dataclass(frozen=True)
class Lease:
    id: str
    events: list[ReceivedEvent]


@dataclass(frozen=True)
class Failure:
    """Why a lease's transaction was rolled back. Without a delay, it uses an attempt."""

    lease_id: str
    reason: str
    delay: timedelta | None


def event_of(row: Sequence[Any]) -> ReceivedEvent:
    """Reads the columns of `take` that follow `lease`."""
    return ReceivedEvent(
        event_id=row[0],
        event_type=row[1],
        aggregate_type=row[2],
        aggregate_id=row[3],
        aggregate_seq=row[4],
        schema_version=row[5],
        content_type=row[6],
        headers=json.loads(row[7]),
        payload=None if row[8] is None else bytes(row[8]),
        topic=row[9],
        attempts=row[10],
    )


@asynccontextmanager
async def _read_committed(link: Link[Any]) -> AsyncIterator[Executor]:
    async with link.own_transaction() as db:
        if db.dialect == "sqlite":
            raise TypeError("SQLite has no receive queue; hint: use postbox.Inbox in your own consumer")
        if db.dialect == "postgres":  # MySQL's `take` sets the level itself
            await db.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED", ())
        yield db


async def take(link: Link[Any], schema: str, consumer: str, events_max: int) -> Lease | None:
    async with _read_committed(link) as db:
        rows, _ = await db.run(schema, "queue", _TAKE[db.dialect], [consumer, events_max])
    return Lease(rows[0][0], [event_of(row[1:]) for row in rows]) if rows else None


async def complete(db: Executor, schema: str, lease: Lease) -> str | None:
    """Completes the lease, and returns the transaction's mark for `check_unbroken`."""
    if db.dialect == "mysql":
        await db.run(schema, "queue", "SELECT @complete(?) AS result", [lease.id])
        await db.execute("SAVEPOINT postbox_lease", ())
        return None
    sql = f"SELECT {_TRANSACTION_ID}, @complete(CAST(? AS text)::uuid)::text"
    rows, _ = await db.run(schema, "queue", sql, [lease.id])
    return str(rows[0][0])


async def check_unbroken(db: Executor, mark: str | None) -> None:
    """Fails if the handler has ended the transaction, or has swallowed an error that did.

    A commit would otherwise silently roll back, or would store an effect without `complete`, which is then repeated.
    """
    if db.dialect == "mysql":
        await db.execute("RELEASE SAVEPOINT postbox_lease", ())
        return
    rows, _ = await db.execute(f"SELECT {_TRANSACTION_ID}", ())
    if rows[0][0] != mark:
        raise NotInTransaction("the handler has ended its transaction; hint: leave commit and rollback to the worker")


async def record(link: Link[Any], schema: str, failure: Failure) -> None:
    reason = failure.reason[:_ERROR_CHARS_MAX].replace("\0", "\\0").encode(errors="backslashreplace").decode()
    async with _read_committed(link) as db:
        if failure.delay is None:
            await db.run(schema, "queue", _FAIL[db.dialect], [failure.lease_id, reason])
        else:
            await db.run(schema, "queue", _DEFER[db.dialect], [failure.lease_id, failure.delay.total_seconds(), reason])
