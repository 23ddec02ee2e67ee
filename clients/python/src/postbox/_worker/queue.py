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
from postbox._errors import NotInstalled
from postbox._executor import Rows
from postbox._mysql import OwnerUnknown, check_owner
from postbox._sqlstate import lacks_routine, sqlstate
from postbox._wire import Wire
from postbox._worker.failure import Failure, Verdict
from postbox._worker.lease import Lease, leases_of, named
from postbox._worker.settings import Settings

_RESTORE_ROLE = """SELECT set_config('role', current_setting('postbox.role'), false)
WHERE current_setting('postbox.role', true) NOT IN ('', current_setting('role'))"""
_BEGIN = {"postgres": ["SELECT @begin_lease(?)", "SAVEPOINT postbox_handler"], "mysql": ["CALL @begin_lease(?)"]}
_FINISH = {"postgres": [_RESTORE_ROLE, "SELECT @finish_lease(?)"], "mysql": ["CALL @finish_lease(?)"]}
_BEGIN_OWN = ["BEGIN ISOLATION LEVEL READ COMMITTED", "SET LOCAL lock_timeout = '5s'"]
# PostgreSQL leaves larger payloads out of a dispatch's JSON, where they would be hexadecimal and copied many times.
_INLINE_BYTES_MAX = 4096


@dataclass(frozen=True)
class Request:
    concurrency: int
    held: str
    leases_max: int
    done: list[str]
    with_transaction: list[str]
    without_transaction: list[str]
    until_empty: bool


@dataclass(frozen=True)
class Reply:
    leases: list[Lease]
    lost: Sequence[str]
    is_drained: bool
    paused: str | None
    """The reason, while a handler's pause lasts."""
    obstacle: str | None
    """Why a run until empty cannot apply the events that were committed before it began."""
    lease_s: float
    wait_s: float
    """For how long a worker that listens need not call, unless it is notified or a lease ends without a commit."""
    warnings: list[dict[str, str]] | None
    """All of the database's present warnings, or None if this reply does not list them."""


def _outdated(wire: Wire, cause: Exception) -> NotInstalled:
    grant = " or grant EXECUTE on `join_queue`" if wire.dialect == "mysql" else ""
    hint = f'hint: run `postbox migrate`{grant}, and see "Upgrading from 0.7.0" in the changelog'

    error = NotInstalled(f"the queue is missing or older than this library; {hint}", sqlstate(cause))
    error.__cause__ = cause.__cause__ or cause
    return error


class Queue:
    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._worker = str(uuid.uuid4())
        self._name = settings.name or f"{socket.gethostname()}:{os.getpid()}"

    async def declare(self, wire: Wire, event_types: Names) -> NotInstalled | None:
        """Returns the error if the queue is missing or too old. The connection then stays fit for the next try."""
        if wire.dialect == "sqlite":
            raise TypeError("SQLite has no receive queue; hint: use postbox.Inbox in your own consumer")

        options = declaration_json(
            event_types,
            self._settings.retry,
            rate=self._settings.rate,
            order=self._settings.order,
            worker=self._worker,
            timeout_ms=self._settings.timeout_ms,
        )
        async with wire.autocommitting():
            try:
                if wire.dialect == "mysql" and not self._settings.is_schema_set:
                    await check_owner(wire, self._settings.schema, self._settings.consumer)

                await self._run(wire, await self._declaration(wire), self._settings.consumer, options)
            except Exception as error:
                if isinstance(error, OwnerUnknown) or not lacks_routine(error):
                    raise

                await self._run(wire, ["ROLLBACK"])
                return _outdated(wire, error)
        return None

    async def _declaration(self, wire: Wire) -> list[str]:
        """Commits in the same round trip where that is possible, so that a silent connection holds no lock."""
        if wire.dialect == "mysql":
            # The connection's database claims the consumer, unless the application has named the schema.
            claimant = "NULL" if self._settings.is_schema_set else "database()"
            return [f"CALL @join_queue(?, ?, {claimant})", "COMMIT"]

        statement = "SELECT @join_queue(?, ?)::text"
        if not wire.binds_on_client:
            [[level]] = await self._run(wire, ["SHOW transaction_isolation"])
            if level == "read committed":
                return [statement]

        return [*_BEGIN_OWN, statement, "COMMIT"]

    async def end_frozen(self, wire: Wire) -> None:
        """Ends the transactions of workers that have frozen. Only MySQL needs this call."""
        await self._call(wire, "CALL @end_frozen(?)", self._settings.consumer)

    async def dispatch(self, wire: Wire, request: Request) -> Reply:
        report = {
            "done": request.done,
            "with_transaction": request.with_transaction,
            "without_transaction": request.without_transaction,
            "until_empty": request.until_empty,
            "inline_max": _INLINE_BYTES_MAX if wire.dialect == "postgres" else None,
        }
        report_json = json.dumps({key: value for key, value in report.items() if value})

        identity = [self._settings.consumer, self._worker, self._name]
        values = [*identity, request.concurrency, request.held, request.leases_max, self._settings.batch, report_json]
        async with self._unconverted(wire):
            rows = await self._call(wire, "CALL @dispatch_leases(?, ?, ?, ?, ?, ?, ?, ?)", *values)

        events = json.loads(rows[0][0]) if wire.dialect == "postgres" else named(rows[1:])
        await self._add_large_payloads(wire, events)

        status = json.loads(rows[0][-1])
        return Reply(
            leases=leases_of(events),
            lost=status["lost"],
            is_drained=status["is_drained"],
            paused=status.get("paused"),
            obstacle=status.get("obstacle"),
            lease_s=status["lease_ms"] / 1000,
            wait_s=status.get("wait_ms", 0) / 1000,
            warnings=status.get("warnings"),
        )

    async def _add_large_payloads(self, wire: Wire, events: list[dict[str, Any]]) -> None:
        """Raises an error unless each event gets its payload, because a handler would take it for a tombstone."""
        lacking = [event for event in events if event.get("payload_key") is not None]
        if not lacking:
            return

        statement = "SELECT payload FROM @read_payloads(?, ?)"
        keys = json.dumps([event["payload_key"] for event in lacking])
        async with wire.autocommitting():
            rows = await wire.fetch_binary(self._settings.schema, statement, self._settings.consumer, keys)

        for event, [payload] in zip(lacking, rows, strict=True):
            event["payload"] = bytes(payload)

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
        tx = await link.begin()
        await link.wire.run_for_lease(self._settings.schema, _BEGIN[link.wire.dialect], lease.id)
        return tx

    async def commit(self, link: Link[Any], lease: Lease) -> bool:
        """Returns false if the handler has committed by itself."""
        await link.until_quiet()
        link.guard.raise_refusal()

        statements = _FINISH[link.wire.dialect] + (["COMMIT"] if link.takes_commit else [])
        with link.guard.bypassed():
            rows = await link.wire.run_for_lease(self._settings.schema, statements, lease.id)

        await link.commit()
        return link.wire.dialect == "postgres" or bool(rows[0][0])  # PostgreSQL refuses such a commit

    async def probe(self, link: Link[Any]) -> bool:
        """Returns false if the handler has ended the transaction."""
        await link.until_quiet()
        with link.guard.bypassed():
            return await link.is_intact()

    async def fail(self, wire: Wire, lease: Lease, failure: Failure) -> Verdict:
        values = [lease.id, failure.kind, failure.code, failure.number, failure.reason, failure.delay_s]
        [[outcome, note, is_dead]] = await self._call(wire, "CALL @fail_lease(?, ?, ?, ?, ?, ?)", *values)
        return Verdict(outcome, note, bool(is_dead))

    async def leave(self, wire: Wire, held: str) -> None:
        await self._call(wire, "CALL @leave_queue(?, ?, ?)", self._settings.consumer, self._worker, held)

    async def _call(self, wire: Wire, statement: str, *values: object) -> Rows:
        async with wire.autocommitting():
            return await self._run(wire, [statement], *values)

    async def _run(self, wire: Wire, statements: list[str], *values: object) -> Rows:
        return await wire.run_all(self._settings.schema, statements, *values)
