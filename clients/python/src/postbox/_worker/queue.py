"""The statements of the queue's protocol, on PostgreSQL and MySQL. Each method is one step on a connection."""

import json
import os
import socket
import uuid
from typing import Any

from postbox._database import Link
from postbox._declaration import Names, declaration_json
from postbox._errors import NotInstalled
from postbox._executor import Rows
from postbox._sqlstate import lacks_routine
from postbox._wire import Wire
from postbox._worker.lease import Lease, leases_of, named
from postbox._worker.outcome import Outcome
from postbox._worker.settings import Settings

_SAVEPOINT = "SAVEPOINT postbox_handler"
_RESTORE_ROLE = """SELECT set_config('role', current_setting('postbox.role'), true)
WHERE current_setting('postbox.role', true) <> ''"""
_BEGIN = {"postgres": ["SELECT @begin_lease(?)", _SAVEPOINT], "mysql": ["CALL @begin_lease(?)"]}
_FINISH = {"postgres": [_RESTORE_ROLE, "SELECT @finish_lease(?)"], "mysql": ["CALL @finish_lease(?)"]}
_IS_DRAINED = {"postgres": "SELECT @is_drained(?)", "mysql": "CALL @is_drained(?)"}
_DECLARE = {"postgres": "SELECT @declare_consumer(?, ?)::text", "mysql": "CALL @declare_consumer(?, ?)"}
_BEGIN_OWN = ["BEGIN ISOLATION LEVEL READ COMMITTED", "SET LOCAL lock_timeout = '5s'"]

# The queue's first version.
_TAKE = {
    "postgres": """SELECT lease::text, event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq,
  schema_version, content_type, headers::text, payload, topic, attempts
FROM @take(?, CAST(? AS integer))""",
    "mysql": "CALL @take(?, ?)",
}
_COMPLETE = {
    "postgres": ["SELECT @complete(CAST(? AS text)::uuid)::text", _SAVEPOINT],
    "mysql": ["SELECT @complete(?) AS result", _SAVEPOINT],
}
_FAIL = {"postgres": "SELECT @fail(CAST(? AS text)::uuid, ?)", "mysql": "SELECT @fail(?, ?) AS result"}
_DEFER = {
    "postgres": "SELECT @defer(CAST(? AS text)::uuid, CAST(? AS double precision), ?)",
    "mysql": "SELECT @defer(?, ?, ?) AS result",
}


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

    async def dispatch(self, wire: Wire, held: str, leases_max: int) -> list[Lease] | None:
        """Returns `None` on the queue's first version."""
        _require_queue(wire)

        settings = self._settings
        values = [settings.consumer, self._worker, self._name, settings.concurrency, held, leases_max, settings.batch]
        async with wire.autocommitting():
            try:
                rows = await self._run(wire, ["CALL @dispatch(?, ?, ?, ?, ?, ?, ?)"], *values)
            except NotInstalled as error:
                if lacks_routine(error):
                    return None
                raise

        return leases_of(json.loads(rows[0][0]) if wire.dialect == "postgres" else named(rows), is_guarded=True)

    async def take(self, wire: Wire) -> list[Lease]:
        rows = await self._read_committed(wire, _TAKE[wire.dialect], self._settings.consumer, self._settings.batch)
        return leases_of(named(rows), is_guarded=False)

    async def begin(self, link: Link[Any], lease: Lease) -> Any:
        """Returns the handler's handle."""
        tx = await link.begin()
        await self._run(link.wire, (_BEGIN if lease.is_guarded else _COMPLETE)[link.wire.dialect], lease.id)
        return tx

    async def commit(self, link: Link[Any], lease: Lease) -> bool:
        """Returns false if the handler has committed by itself."""
        await link.until_quiet()

        ending = ["COMMIT"] if link.takes_commit else []
        if lease.is_guarded:
            [[is_atomic]] = await self._run(link.wire, _FINISH[link.wire.dialect] + ending, lease.id)
        else:
            await self._run(link.wire, [f"RELEASE {_SAVEPOINT}", *ending])  # fails if the transaction has ended
            is_atomic = True

        await link.commit()
        return bool(is_atomic)

    async def probe(self, link: Link[Any]) -> bool:
        """Returns false if the handler has ended the transaction."""
        await link.until_quiet()
        return await link.is_intact()

    async def end(self, wire: Wire, lease: Lease, outcome: Outcome) -> None:
        if lease.is_guarded:
            values = [lease.id, outcome.kind, outcome.reason, outcome.delay_s]
            await self._call(wire, "CALL @end_lease(?, ?, ?, ?)", *values)
        elif outcome.kind == "deferred":
            await self._read_committed(wire, _DEFER[wire.dialect], lease.id, outcome.delay_s, outcome.reason)
        else:
            await self._read_committed(wire, _FAIL[wire.dialect], lease.id, outcome.reason)

    async def is_lost(self, wire: Wire, lease: Lease) -> bool:
        [[is_lost]] = await self._call(wire, "CALL @check_lease(?)", lease.id)
        return bool(is_lost)

    async def is_drained(self, wire: Wire) -> bool:
        [[is_drained]] = await self._call(wire, _IS_DRAINED[wire.dialect], self._settings.consumer)
        return bool(is_drained)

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
