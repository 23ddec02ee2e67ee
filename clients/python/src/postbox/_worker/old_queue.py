"""All that a worker does on a queue that lacks `dispatch_leases`, until that queue is migrated."""

import logging
from collections import Counter
from dataclasses import replace
from math import inf
from time import monotonic
from typing import Any

from postbox._database import Link
from postbox._errors import NotInstalled
from postbox._sqlstate import CONFLICTS, ROLLED_BACK, lacks_routine
from postbox._wire import Wire
from postbox._worker.failure import Failure, Verdict
from postbox._worker.handlers import Handlers
from postbox._worker.lease import Lease, leases_of, named
from postbox._worker.queue import SAVEPOINT, Queue, Reply, Request
from postbox._worker.settings import Settings

_MIGRATION_CHECK_S = 60.0
# These two are as in `fail_lease`.
_CONFLICT_DELAY_S = 0.02
_STALE_TRIES = 6
# Bounds the memory for events that have met an optimistic lock.
_STALE_EVENTS_MAX = 10_000

_IS_DRAINED = {"postgres": "SELECT @is_drained(?)", "mysql": "CALL @is_drained(?)"}

# The queue's first version.
_TAKE = {
    "postgres": """SELECT lease::text, event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq,
  schema_version, content_type, headers::text, payload, topic, attempts
FROM @take(?, CAST(? AS integer))""",
    "mysql": "CALL @take(?, ?)",
}
_COMPLETE = {
    "postgres": ["SELECT @complete(CAST(? AS text)::uuid)::text", SAVEPOINT],
    "mysql": ["SELECT @complete(?) AS result", SAVEPOINT],
}
_FAIL = {"postgres": "SELECT @fail(CAST(? AS text)::uuid, ?)", "mysql": "SELECT @fail(?, ?) AS result"}
_DEFER = {
    "postgres": "SELECT @defer(CAST(? AS text)::uuid, CAST(? AS double precision), ?)",
    "mysql": "SELECT @defer(?, ?, ?) AS result",
}


class CompatibleQueue(Queue):
    def __init__(self, settings: Settings, handlers: Handlers) -> None:
        super().__init__(settings)
        self._handlers = handlers
        self._is_old = False
        self._is_first = False
        self._checked_at = -inf
        self._stale: Counter[str] = Counter()

    async def dispatch(self, wire: Wire, request: Request) -> Reply:
        async with wire.autocommitting():  # restores the mode after a missing routine
            reply = await self._try_current(wire, request) or await self._try_second(wire, request)
        return reply or await self._take(wire, request)

    async def _try_current(self, wire: Wire, request: Request) -> Reply | None:
        if monotonic() - self._checked_at >= _MIGRATION_CHECK_S:
            self._is_first = False
            try:
                reply = await super().dispatch(wire, request)
                self._is_old = False
                return reply
            except Exception as error:
                if not lacks_routine(error):
                    raise
            self._checked_at = monotonic()

        hint = "hint: run `postbox migrate queue`"
        if self._handlers.has_any_without_transaction:
            raise NotInstalled(f"the queue is too old for a handler without a transaction; {hint}")
        if not self._is_old:
            logging.getLogger("postbox").warning("the queue is older than this library, and lacks guards; %s", hint)

        self._is_old = True
        return None

    async def _try_second(self, wire: Wire, request: Request) -> Reply | None:
        if self._is_first:
            return None

        try:
            async with self._unconverted(wire):
                rows = await self._run(wire, ["CALL @dispatch(?, ?, ?, ?, ?, ?, ?)"], *self._arguments(request))
        except NotInstalled as error:
            self._is_first = lacks_routine(error)
            if self._is_first:
                return None
            raise

        leases = self._leases(wire, rows)
        lost = [lease for lease in request.with_transaction if await self._asks(wire, "CALL @check_lease(?)", lease)]
        may_be_drained = _may_be_drained(request, leases)
        is_drained = may_be_drained and await self._asks(wire, _IS_DRAINED[wire.dialect], self._settings.consumer)
        return Reply(leases, lost, is_drained)

    async def _asks(self, wire: Wire, statement: str, value: str) -> bool:
        [[answer]] = await self._call(wire, statement, value)
        return bool(answer)

    async def _take(self, wire: Wire, request: Request) -> Reply:
        if request.leases_max == 0 or not request.has_room:
            return Reply([])

        async with self._unconverted(wire):
            rows = await self._read_committed(wire, _TAKE[wire.dialect], self._settings.consumer, self._settings.batch)

        leases = [replace(lease, is_guarded=False) for lease in leases_of(named(rows))]
        return Reply(leases, is_drained=_may_be_drained(request, leases), has_more=bool(leases))

    async def _begin_lease(self, link: Link[Any], lease: Lease) -> None:
        if lease.is_guarded:
            return await super()._begin_lease(link, lease)
        await self._run(link.wire, _COMPLETE[link.wire.dialect], lease.id)

    async def _finish_lease(self, link: Link[Any], lease: Lease, ending: list[str]) -> bool:
        if lease.is_guarded:
            return await super()._finish_lease(link, lease, ending)

        await self._run(link.wire, [f"RELEASE {SAVEPOINT}", *ending])  # fails if the transaction has ended
        return True

    async def fail(self, wire: Wire, lease: Lease, failure: Failure) -> Verdict:
        if lease.is_guarded and not self._is_old:
            return await super().fail(wire, lease, failure)

        outcome, delay_s = self._decide(lease, failure)
        if lease.is_guarded:
            await self._end_lease(wire, "CALL @end_lease(?, ?, ?, ?)", lease.id, outcome, failure.reason, delay_s)
        elif outcome == "deferred":
            await self._read_committed(wire, _DEFER[wire.dialect], lease.id, delay_s, failure.reason)
        else:
            await self._read_committed(wire, _FAIL[wire.dialect], lease.id, failure.reason)

        # A last attempt is not recognized here, because only the database knows the retry policy.
        is_final = outcome == "ended" or (outcome == "dead" and len(lease.events) == 1)
        return Verdict(outcome, is_dead=lease.is_guarded and is_final)

    def _decide(self, lease: Lease, failure: Failure) -> tuple[str, float]:
        if failure.kind == "not_begun" or failure.number in ROLLED_BACK:
            return "deferred", _CONFLICT_DELAY_S
        if failure.kind == "ended" or failure.code == "PB014":
            return "ended", 0.0
        if failure.code in CONFLICTS or (failure.kind == "stale" and self._has_free_retry(lease.events[0].event_id)):
            return "deferred", _CONFLICT_DELAY_S

        outcomes = {"later": "deferred", "permanent": "dead", "unhandled": "unhandled"}
        return outcomes.get(failure.kind, "failed"), failure.delay_s

    def _has_free_retry(self, event_id: str) -> bool:
        if len(self._stale) >= _STALE_EVENTS_MAX:
            self._stale.clear()

        self._stale[event_id] += 1
        return self._stale[event_id] % _STALE_TRIES != 0

    async def leave(self, wire: Wire, held: str) -> None:
        if not self._is_first:
            await super().leave(wire, held)


def _may_be_drained(request: Request, leases: list[Lease]) -> bool:
    return request.until_empty and request.leases_max > 0 and request.held == "{}" and not leases
