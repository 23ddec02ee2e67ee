"""Takes leases for all of a worker's slots, starts their attempts, and sends the heartbeats."""

import asyncio
from contextlib import suppress
from math import inf
from time import monotonic

from postbox._sqlstate import sqlstate
from postbox._worker.attempt import Attempt
from postbox._worker.lease import Lease
from postbox._worker.lines import Line
from postbox._worker.listener import Listener
from postbox._worker.outcome import is_fatal
from postbox._worker.run import Run, log
from postbox._worker.settings import OUTAGE_PAUSE_MAX_S, PAUSE_MIN_S

_HEARTBEAT_S = 1.0
# How often a worker on the queue's first version looks whether that has been migrated.
_MIGRATION_CHECK_S = 60.0
# Listening costs two round trips, which a shorter pause does not repay.
_LISTEN_FROM_S = 0.04


class Dispatcher:
    def __init__(self, run: Run, until_empty: bool) -> None:
        self._run = run
        self._until_empty = until_empty
        self._pause_s = PAUSE_MIN_S
        self._answered_at = monotonic()
        self._must_declare = run.settings.declare
        self._has_joined = False
        self._has_seen_pool = False
        # Whether leases have left `held`, and the database does not know that yet.
        self._has_dropped = False
        # When `dispatch` was last found missing, unless it exists.
        self._missing_at: float | None = None

    async def work(self) -> None:
        """Returns once the worker is stopping and holds no lease."""
        run = self._run
        while not run.is_stopping or run.held:
            try:
                await self._call()
            except Exception as error:
                self._report(error)
                await self._wait(min(self._pause_s, OUTAGE_PAUSE_MAX_S))
            else:
                await self._wait(self._next_call_s())

        if self._has_joined:
            await self._leave()

    async def _call(self) -> None:
        if self._wanted() == 0 and not self._has_dropped and monotonic() - self._answered_at < _HEARTBEAT_S:
            return

        async with self._run.lines.borrow() as line:
            self._check_pool(line)
            if self._run.settings.listen and self._is_idle():
                await self._listen(line)
            else:
                await self._dispatch(line)

    async def _listen(self, line: Line) -> None:
        """Keeps the connection only while a slot is free, so that listening needs no further one."""
        listener = Listener(line, self._run.settings.consumer, self._run.wake)
        if not listener.is_supported:
            return await self._dispatch(line)

        await line.call(listener.start())
        await self._dispatch(line)

        while self._is_idle():
            with listener.between_statements():
                await self._wait(self._next_call_s())
            await self._dispatch(line)

        await line.call(listener.stop())

    def _is_idle(self) -> bool:
        run = self._run
        return self._pause_s >= _LISTEN_FROM_S and run.held.has_room and not run.is_stopping and not run.lines.waiting

    def _wanted(self) -> int:
        run = self._run
        self._has_dropped |= run.held.drop_waiting(inf if run.is_stopping else monotonic())
        return 0 if self._has_dropped or run.is_stopping else run.held.wanted(monotonic())

    async def _dispatch(self, line: Line) -> None:
        run = self._run
        wanted = self._wanted()
        was_empty = wanted > 0 and not run.held

        leases = await self._take(line, wanted)
        self._answered_at = monotonic()
        self._has_dropped = False

        if leases:
            self._pause_s = PAUSE_MIN_S
            run.held.add(leases, monotonic())
            self._fill_slots()
        elif self._until_empty and was_empty:
            if self._missing_at is not None or await line.call(run.queue.is_drained(line.link.wire)):
                run.stop()

    async def _take(self, line: Line, wanted: int) -> list[Lease]:
        run = self._run
        if self._must_declare:
            await line.call(run.queue.declare(line.link.wire, run.handlers.event_types()))
            self._must_declare = False

        if self._missing_at is None or monotonic() - self._missing_at >= _MIGRATION_CHECK_S:
            leases = await line.call(run.queue.dispatch(line.link.wire, run.held.to_json(monotonic()), wanted))
            if leases is not None:
                self._has_joined = True
                self._missing_at = None
                return leases

            if self._missing_at is None:
                log.warning("the queue cannot notice a handler that ends its transaction; hint: run `postbox migrate`")
            self._missing_at = monotonic()

        if wanted == 0 or not run.held.has_room:
            return []

        leases = await line.call(run.queue.take(line.link.wire))
        if leases:
            run.woken.set()  # further slots may be free
        return leases

    def _fill_slots(self) -> None:
        run = self._run
        # The queue's first version takes no lease back, so a stopping worker still runs it.
        may_start = not run.is_stopping or self._missing_at is not None

        while may_start and (lease := run.held.start_next(monotonic())):
            attempt = asyncio.create_task(self._apply(lease))
            run.attempts.add(attempt)
            attempt.add_done_callback(run.attempts.discard)
            attempt.add_done_callback(run.check_task)

    async def _apply(self, lease: Lease) -> None:
        await Attempt(self._run, lease).apply()

        self._run.held.finish(lease, monotonic())
        self._fill_slots()
        self._run.woken.set()

    def _next_call_s(self) -> float:
        due_at = min(self._answered_at + _HEARTBEAT_S, self._run.held.next_return_at())
        return max(min(self._pause_s, self._run.settings.poll_interval_s, due_at - monotonic()), PAUSE_MIN_S)

    async def _wait(self, seconds: float) -> None:
        woken = self._run.woken
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await woken.wait()

        self._pause_s = PAUSE_MIN_S if woken.is_set() else min(self._pause_s * 2, _HEARTBEAT_S)
        woken.clear()

    def _check_pool(self, line: Line) -> None:
        size = line.link.pool_size
        concurrency = self._run.settings.concurrency
        if not self._has_seen_pool and size is not None and size <= concurrency:
            message = "a pool of %d leaves no connection for the worker's heartbeat; hint: allow at least %d"
            log.warning(message, size, concurrency + 1)
        self._has_seen_pool = True

    def _report(self, error: Exception) -> None:
        run = self._run
        run.lines.release_idle()  # they probably lead to the same server

        # While handlers hold connections, the pool may only be busy.
        is_overdue = not run.lines.lent and monotonic() - self._answered_at >= run.settings.statement_timeout_s
        if self._until_empty and is_overdue:
            run.fail(error)
        elif run.settings.declare and sqlstate(error) == "PB011":
            log.warning("the consumer %s was removed, so its worker declares it again", run.settings.consumer)
            self._must_declare = True
        elif is_fatal(error):
            run.fail(error)
        else:
            log.warning("the database is unavailable; the worker of %s keeps trying: %r", run.settings.consumer, error)

    async def _leave(self) -> None:
        run = self._run
        try:
            async with run.lines.borrow() as line:
                await line.call(run.queue.leave(line.link.wire, run.held.to_json(monotonic())))
        except Exception as error:
            log.warning("the worker of %s could not leave the queue: %r", run.settings.consumer, error)
