"""Takes leases for all of a worker's slots, starts the slots, and sends the heartbeats."""

import asyncio
import logging
from collections import deque
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from math import inf
from time import monotonic

from postbox._errors import PostboxError, TryLater
from postbox._sqlstate import sqlstate
from postbox._worker.failure import is_fatal
from postbox._worker.lines import Line
from postbox._worker.listener import Listener
from postbox._worker.progress import Stage, Step
from postbox._worker.queue import Reply, Request
from postbox._worker.run import Run, log
from postbox._worker.settings import OUTAGE_PAUSE_MAX_S, PAUSE_MIN_S
from postbox._worker.slot import Slot

_HEARTBEAT_S = 1.0
# While the queue is missing or too old, the worker tries again and repeats its log line at these intervals.
_MIGRATION_CHECK_S = 1.0
_MIGRATION_LOG_S = 60.0
# How often a worker on MySQL looks for frozen workers. On PostgreSQL, each dispatch does that.
_END_FROZEN_S = 3.0
# A shorter handler's lease is not worth a check.
_CHECK_FROM_S = 2.0
# Listening costs two round trips, which a shorter pause does not repay.
_LISTEN_FROM_S = 0.04
# More than a pool has connections. The limit forgets the connections that were closed long ago.
_DIRECT_PIDS_MAX = 1000


class Dispatcher:
    def __init__(self, run: Run, until_empty: bool) -> None:
        self._run = run
        self._until_empty = until_empty
        self._pause_s = PAUSE_MIN_S
        self._answered_at = monotonic()
        self._must_declare = True
        # When the worker last logged that it waits for the queue's migration.
        self._logged_wait_at = -inf
        self._has_joined = False
        # Becomes false for the rest of the run once a connection is not direct.
        self._listens = run.settings.listen
        # The connections that are known to be direct. A pool may wrap a connection in a new object for each loan.
        self._direct_pids: deque[int] = deque(maxlen=_DIRECT_PIDS_MAX)
        # Whether leases have left `held`, and the database does not know that yet.
        self._has_dropped = False
        # The wait that the last reply has named, or 0. While the worker listens, a commit does not end that wait.
        self._quiet_s = 0.0
        # The running slots, each with the task that watches it.
        self.slots: dict[Slot, asyncio.Task[None]] = {}
        self._checked_at = -inf
        self._ended_frozen_at = -inf
        self._expiry: asyncio.TimerHandle | None = None
        # The code and the subject of each warning in the database's previous list.
        self._warned: set[tuple[str, str]] = set()

    async def work(self) -> None:
        """Returns once the worker is stopping and holds no lease."""
        try:
            await self._work()
        finally:
            if self._expiry:
                self._expiry.cancel()
            if unsettled := self._run.held.unsettled + self._run.held.done:
                log.warning("the results of these leases are not stored, so their events may run again: %s", unsettled)

    async def _work(self) -> None:
        run = self._run
        while not run.is_stopping or run.held:
            run.failure_log.tick(monotonic())
            try:
                await self._call()
            except Exception as error:
                self._report(error)
                await self._wait(min(self._pause_s, OUTAGE_PAUSE_MAX_S))
            else:
                await self._wait(_MIGRATION_CHECK_S if self._must_declare else self._next_call_s(self._pause_s))

        if self._has_joined:
            await self._leave()

    async def _call(self) -> None:
        run = self._run
        has_news = self._wanted() > 0 or self._has_dropped or run.held.done
        if not has_news and monotonic() - self._answered_at < _HEARTBEAT_S:
            return

        async with run.lines.borrow(run.lines.dispatcher) as line:
            if self._must_declare and not await self._declare(line):
                return

            if not self._listens or not self._is_idle():
                return await self._dispatch(line)

            with run.lines.turns.listening(run.wake) if run.lines.turns else nullcontext(True) as may_listen:
                await (self._listen(line) if may_listen else self._dispatch(line))

    async def _declare(self, line: Line) -> bool:
        """Returns false if the worker must wait for the queue's migration."""
        run = self._run
        outdated = await line.call(run.queue.declare(line.link.wire, run.handlers.event_types()))
        if outdated is None:
            self._must_declare = False
            return True

        if self._until_empty:
            run.fail(outdated)
        elif monotonic() - self._logged_wait_at >= _MIGRATION_LOG_S:
            self._logged_wait_at = monotonic()
            log.warning("the worker of %s waits, because %s", run.settings.consumer, outdated)
        return False

    async def _listen(self, line: Line) -> None:
        """Keeps the connection only while a slot is free, so that listening needs no further one."""
        listener = Listener(line, self._run.settings.consumer, self._run.wake)
        if not listener.is_supported or not await self._has_own_session(line, listener):
            return await self._dispatch(line)

        await line.call(listener.start())
        await self._dispatch(line)

        while self._is_idle():
            self._run.failure_log.tick(monotonic())
            with listener.between_statements():
                self._run.is_quiet = self._quiet_s > 0
                await self._wait(self._next_call_s(self._quiet_s or self._pause_s))
            await self._dispatch(line)

        await line.call(listener.stop())

    async def _has_own_session(self, line: Line, listener: Listener) -> bool:
        """Behind a pooler in transaction mode, LISTEN would stay on a server session that other clients share."""
        settings = self._run.settings
        if settings.own_session or listener.announced_pid in self._direct_pids:
            return True

        if await line.call(listener.is_direct()):
            self._direct_pids.append(listener.announced_pid)
            return True

        self._listens = False
        log.info(
            "the worker of %s polls and does not listen, because its connection is not direct; hint: set "
            "`own_session=True` only if every connection has a server session of its own, as in session pooling",
            settings.consumer,
        )
        return False

    def _is_idle(self) -> bool:
        run = self._run
        is_needed = run.lines.is_contended or bool(self._steps("connect"))
        is_worth_it = max(self._pause_s, self._quiet_s) >= _LISTEN_FROM_S
        return is_worth_it and run.held.has_room and not run.is_stopping and not is_needed

    def _wanted(self) -> int:
        run = self._run
        self._has_dropped |= run.held.drop_waiting(monotonic() if run.may_start() else inf)

        wants_none = self._has_dropped or run.is_stopping or run.pause.is_unrecorded
        return 0 if wants_none else run.held.wanted(monotonic())

    def _steps(self, stage: Stage) -> dict[Slot, Step]:
        return {slot: step for slot in self.slots if (step := slot.step) and step.stage == stage}

    async def _dispatch(self, line: Line) -> None:
        run = self._run
        self._quiet_s = 0.0

        if line.link.wire.dialect == "mysql" and monotonic() - self._ended_frozen_at >= _END_FROZEN_S:
            self._ended_frozen_at = monotonic()
            await line.call(run.queue.end_frozen(line.link.wire))

        began_at = monotonic()
        request = self._request(began_at)
        reply = await line.call(run.queue.dispatch(line.link.wire, request))

        self._answered_at = monotonic()
        self._has_joined = True
        self._has_dropped = False
        self._quiet_s = 0.0 if self._until_empty else reply.wait_s
        del run.held.done[: len(request.done)]
        self._renew(began_at + reply.lease_s)

        if reply.warnings is not None:
            self._log_new_warnings(reply.warnings)

        for slot, step in self._steps("handler").items():
            if step.lease_id in reply.lost:
                lost = "transaction" if slot.has_transaction else "lease"
                slot.cancel(step, ConnectionError(f"the handler has lost its {lost}"))

        if reply.paused is not None:
            run.pause.see(monotonic())
        if reply.leases:
            self._pause_s = PAUSE_MIN_S
            run.held.add(reply.leases, began_at, monotonic())
            self._fill_slots()

        if not run.may_start() and run.held.drop_waiting(inf):
            self._has_dropped = True
            run.woken.set()
        if reply.is_drained and not run.is_stopping:
            self._end_run(reply)

    def _end_run(self, reply: Reply) -> None:
        run = self._run
        if reply.obstacle is not None:
            return run.fail(PostboxError(reply.obstacle))

        run.pause_reason = reply.paused
        run.stop()

    def _log_new_warnings(self, warnings: list[dict[str, str]]) -> None:
        listed = {(warning["code"], warning["subject"]): warning for warning in warnings}
        for key, warning in listed.items():
            if key not in self._warned:
                level = logging.ERROR if warning.get("level") == "error" else logging.WARNING
                log.log(level, "%s [%s]", warning["text"], warning["code"])

        self._warned = set(listed)

    def _request(self, now: float) -> Request:
        run = self._run
        run.held.concurrency = run.lines.concurrency
        wanted = self._wanted()

        slow = {}
        if now - self._checked_at >= _HEARTBEAT_S:
            self._checked_at = now
            handlers = self._steps("handler").items()
            slow = {slot: step for slot, step in handlers if now - step.started_at >= _CHECK_FROM_S}

        # A slot adds a lease to `done` before that lease leaves `held`, so this order of reading misses none.
        return Request(
            concurrency=run.held.concurrency,
            held=run.held.to_json(now),
            leases_max=wanted,
            done=list(run.held.done),
            with_transaction=[step.lease_id for slot, step in slow.items() if slot.has_transaction],
            without_transaction=[step.lease_id for slot, step in slow.items() if not slot.has_transaction],
            until_empty=self._until_empty,
        )

    def _renew(self, safe_until: float) -> None:
        if self._expiry:
            self._expiry.cancel()

        self._run.safe_until = safe_until
        self._expiry = asyncio.get_running_loop().call_later(safe_until - monotonic(), self._expire)

    def _expire(self) -> None:
        """Another worker may now take the aggregates that no transaction locks."""
        reason = "the worker's heartbeats did not arrive, so a handler without a transaction is cancelled"
        for slot, step in self._steps("handler").items():
            if not slot.has_transaction:
                log.warning("consumer %s: %s", self._run.settings.consumer, reason)
                slot.cancel(step, TryLater(timedelta(0), reason))

    def _fill_slots(self) -> None:
        run = self._run
        while run.may_start() and (lease := run.held.start_next(monotonic())):
            slot = Slot(run, lease)
            task = asyncio.create_task(self._fill(slot))
            self.slots[slot] = task
            task.add_done_callback(partial(self._forget, slot))

    def _forget(self, slot: Slot, task: asyncio.Task[None]) -> None:
        del self.slots[slot]
        self._run.check_task(task)

    async def _fill(self, slot: Slot) -> None:
        run = self._run
        await slot.work()

        run.held.finish(slot.attempt.lease, monotonic())
        self._fill_slots()

        has_committed = slot.has_transaction and slot.attempt.is_applied
        if not (has_committed and run.is_quiet):
            run.woken.set()

    def _next_call_s(self, pause_s: float) -> float:
        due_at = min(self._answered_at + _HEARTBEAT_S, self._run.held.next_return_at())
        return max(min(pause_s, self._run.settings.poll_interval_s, due_at - monotonic()), PAUSE_MIN_S)

    async def _wait(self, seconds: float) -> None:
        woken = self._run.woken
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await woken.wait()

        self._pause_s = PAUSE_MIN_S if woken.is_set() else min(self._pause_s * 2, _HEARTBEAT_S)
        self._run.is_quiet = False
        woken.clear()

    def _report(self, error: Exception) -> None:
        run = self._run
        run.lines.release_idle()  # they probably lead to the same server

        # While handlers hold connections, the pool may only be busy.
        is_overdue = not run.lines.lent and monotonic() - self._answered_at >= run.settings.statement_timeout_s
        if self._until_empty and is_overdue:
            run.fail(error)
        elif sqlstate(error) == "PB011":
            log.warning("the consumer %s was removed, so its worker declares it again", run.settings.consumer)
            self._must_declare = True
        elif sqlstate(error) == "PB009":
            log.warning("the worker of %s drops a reply and asks again, because %s", run.settings.consumer, error)
        elif is_fatal(error):
            run.fail(error)
        else:
            log.warning("the database is unavailable; the worker of %s keeps trying: %r", run.settings.consumer, error)

    async def _leave(self) -> None:
        run = self._run
        if run.held.done:
            with suppress(Exception):  # `work` logs the leases
                await self._call()

            run.held.unsettled += run.held.done
            run.held.done.clear()

        try:
            async with run.lines.borrow(run.lines.dispatcher) as line:
                await line.call(run.queue.leave(line.link.wire, run.held.to_json(monotonic())))
        except Exception as error:
            log.warning("the worker of %s could not leave the queue: %r", run.settings.consumer, error)
