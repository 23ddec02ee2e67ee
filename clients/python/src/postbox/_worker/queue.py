"""The statements of the queue's protocol, on PostgreSQL and MySQL. Each method is one step on a connection."""

import json
import os
import socket
import uuid
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from postbox._database import Link
from postbox._declaration import Names, declaration_json
from postbox._executor import Rows
from postbox._wire import Wire
from postbox._worker.failure import Failure, Verdict
from postbox._worker.lease import Lease, leases_of, named
from postbox._worker.settings import Settings

SAVEPOINT = "SAVEPOINT postbox_handler"
_RESTORE_ROLE = """SELECT set_config('role', current_setting('postbox.role'), true)
WHERE current_setting('postbox.role', true) <> ''"""
_BEGIN = {"postgres": ["SELECT @begin_lease(?)", SAVEPOINT], "mysql": ["CALL @begin_lease(?)"]}
_FINISH = {"postgres": [_RESTORE_ROLE, "SELECT @finish_lease(?)"], "mysql": ["CALL @finish_lease(?)"]}
_DECLARE = {"postgres": "SELECT @declare_consumer(?, ?)::text", "mysql": "CALL @declare_consumer(?, ?)"}
_BEGIN_OWN = ["BEGIN ISOLATION LEVEL READ COMMITTED", "SET LOCAL lock_timeout = '5s'"]


@dataclass(frozen=True)
class Request:
    concurrency: int
    held: str
    leases_max: int
    has_room: bool
    done: list[str]
    with_transaction: list[str]
    without_transaction: list[str]
    until_empty: bool


@dataclass(frozen=True)
class Reply:
    leases: list[Lease]
    lost: Sequence[str] = ()
    is_drained: bool = False
    lease_s: float = 0.0
    wait_s: float = 0.0
    """For how long a worker that listens need not call, unless it is notified or a lease ends without a commit."""
    has_more: bool = False
    """Whether the next call should follow at once."""
    warnings: list[dict[str, str]] | None = None
    """All of the database's present warnings, or None if this reply does not list them."""


def _require_queue(wire: Wire) -> None:
    if wire.dialect == "sqlite":
        raise TypeError("SQLite has no receive queue; hint: use postbox.Inbox in your own consumer")


class Queue:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._worker = str(uuid.uuid4())
        self._name = settings.name or f"{socket.gethostname()}:{os.getpid()}"

    async def declare(self, wire: Wire, event_types: Names) -> None:
        _require_queue(wire)

        options = declaration_json(event_types, self._settings.retry, worker=self._worker)
        await self._read_committed(wire, _DECLARE[wire.dialect], self._settings.consumer, options)

    async def dispatch(self, wire: Wire, request: Request) -> Reply:
        """Needs autocommit mode."""
        _require_queue(wire)

        report = {
            "done": request.done,
            "with_transaction": request.with_transaction,
            "without_transaction": request.without_transaction,
            "until_empty": request.until_empty,
            "strict": self._settings.strict,
        }
        values = [*self._arguments(request), json.dumps({key: value for key, value in report.items() if value})]
        async with self._unconverted(wire):
            rows = await self._run(wire, ["CALL @dispatch_leases(?, ?, ?, ?, ?, ?, ?, ?)"], *values)

        status = json.loads(rows[0][-1])
        return Reply(
            leases=self._leases(wire, rows),
            lost=status["lost"],
            is_drained=status["is_drained"],
            lease_s=status["lease_ms"] / 1000,
            wait_s=status.get("wait_ms", 0) / 1000,
            warnings=status.get("warnings"),
        )

    def _arguments(self, request: Request) -> list[object]:
        settings = self._settings
        identity = [settings.consumer, self._worker, self._name]
        return [*identity, request.concurrency, request.held, request.leases_max, settings.batch]

    def _leases(self, wire: Wire, rows: Rows) -> list[Lease]:
        return leases_of(json.loads(rows[0][0]) if wire.dialect == "postgres" else named(rows))

    @asynccontextmanager
    async def _unconverted(self, wire: Wire) -> AsyncIterator[None]:
        """Makes MySQL send text as it is stored. It would replace what the connection's character set lacks by `?`."""
        if not wire.is_lossy:
            yield
            return

        await wire.execute("SET character_set_results = binary", ())
        try:
            yield
        finally:
            await wire.execute("SET character_set_results = @@character_set_client", ())

    async def begin(self, link: Link[Any], lease: Lease) -> Any:
        """Returns the handler's handle."""
        tx = await link.begin(self._settings.strict)
        await self._begin_lease(link, lease)
        return tx

    async def _begin_lease(self, link: Link[Any], lease: Lease) -> None:
        await self._run(link.wire, _BEGIN[link.wire.dialect], lease.id)

    async def commit(self, link: Link[Any], lease: Lease) -> bool:
        """Returns false if the handler has committed by itself."""
        await link.until_quiet()
        link.guard.raise_refusal()

        with link.guard.bypassed():
            is_atomic = await self._finish_lease(link, lease, ["COMMIT"] if link.takes_commit else [])
        await link.commit()
        return is_atomic

    async def _finish_lease(self, link: Link[Any], lease: Lease, ending: list[str]) -> bool:
        [[is_atomic]] = await self._run(link.wire, _FINISH[link.wire.dialect] + ending, lease.id)
        return bool(is_atomic)

    async def probe(self, link: Link[Any]) -> bool:
        """Returns false if the handler has ended the transaction."""
        await link.until_quiet()
        with link.guard.bypassed():
            return await link.is_intact()

    async def fail(self, wire: Wire, lease: Lease, failure: Failure) -> Verdict:
        values = [lease.id, failure.kind, failure.code, failure.number, failure.reason, failure.delay_s]
        [[outcome, note, is_dead]] = await self._end_lease(wire, "CALL @fail_lease(?, ?, ?, ?, ?, ?)", *values)
        return Verdict(outcome, note, bool(is_dead))

    async def _end_lease(self, wire: Wire, statement: str, *values: object) -> Rows:
        """Before version 7 of the queue, MySQL can end a lease only in autocommit mode. MariaDB can in both modes.

        After an error, the mode is not restored, so the connection must be discarded.
        """
        if wire.dialect != "mysql":
            return await self._call(wire, statement, *values)

        [[previous]], _ = await wire.execute("SELECT @@autocommit", ())
        await wire.execute("SET autocommit = 1", ())
        rows = await self._call(wire, statement, *values)

        await wire.execute(f"SET autocommit = {int(previous)}", ())
        return rows

    async def leave(self, wire: Wire, held: str) -> None:
        await self._call(wire, "CALL @leave_queue(?, ?, ?)", self._settings.consumer, self._worker, held)

    async def _call(self, wire: Wire, statement: str, *values: object) -> Rows:
        async with wire.autocommitting():
            return await self._run(wire, [statement], *values)

    async def _read_committed(self, wire: Wire, statement: str, *values: object) -> Rows:
        """Commits in the same round trip where that is possible, so that a silent connection holds no lock."""
        if wire.dialect == "mysql":  # only `take` needs the level, and sets it by itself
            return await self._run(wire, [statement, "COMMIT"], *values)

        async with wire.autocommitting():
            if not wire.takes_scripts:
                [[level]] = await self._run(wire, ["SHOW transaction_isolation"])
                if level == "read committed":
                    return await self._run(wire, [statement], *values)

            return await self._run(wire, [*_BEGIN_OWN, statement, "COMMIT"], *values)

    async def _run(self, wire: Wire, statements: list[str], *values: object) -> Rows:
        """At most one of the statements takes values. Returns the last rows."""
        last: Rows = ()
        for statement in ["; ".join(statements)] if wire.takes_scripts else statements:
            rows, _ = await wire.run(self._settings.schema, "queue", statement, values if "?" in statement else ())
            last = rows or last
        return last
