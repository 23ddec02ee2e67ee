"""Applies one lease: begins its transaction, watches its handlers, and commits or records the failure."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

from postbox._context import cancelled_by
from postbox._database import Link
from postbox._errors import TryLater
from postbox._event import ReceivedEvent
from postbox._sqlstate import is_conflict, is_read_only, is_rolled_back, sqlstate
from postbox._worker.lease import Lease
from postbox._worker.lines import Line
from postbox._worker.outcome import CONFLICT_DELAY_S, Outcome, is_fatal, outcome_of, reason_of
from postbox._worker.run import Run, log
from postbox._worker.runner import Step
from postbox._worker.settings import OUTAGE_PAUSE_MAX_S, PAUSE_MIN_S

# How often the worker looks whether a long handler still has its transaction.
_CHECK_INTERVAL_S = 2.0
_CANCELLED_PROBE_MAX_S = 1.0
# Lets a call that the guard does not see, such as COPY under an ORM, fail before its connection is closed.
_UNWIND_S = 0.1
# `end_lease` may need this long to terminate the session that holds the lease.
_SEIZE_MAX_S = 3.0


class Attempt:
    def __init__(self, run: Run, lease: Lease) -> None:
        self._run = run
        self._lease = lease
        self._event = lease.events[0]
        self._cancellation = threading.Event()
        # Whether the handler was cancelled during a statement outside its transaction, where no probe is possible.
        self._was_outside = False
        self._callbacks: list[tuple[ReceivedEvent, Callable[[], None]]] = []

    async def apply(self) -> None:
        has_begun = False
        try:
            async with self._run.lines.borrow() as line:
                tx = await line.call(self._run.queue.begin(line.link, self._lease))
                has_begun = True

                failure = await self._watch(line, self._handle(line.link, tx), self._lease.is_guarded)
                outcome = await (self._commit(line) if failure is None else self._roll_back(line, failure))
        except Exception as error:
            outcome = self._outcome(error, has_ended=False) if has_begun else self._not_begun(error)

        if outcome:
            await self._record(outcome)

    def _not_begun(self, error: Exception) -> Outcome:
        if is_fatal(error):
            self._run.fail(error)
        else:
            self._warn(f"cannot begin the transaction: {error!r}")
        return Outcome("deferred", reason_of(error), CONFLICT_DELAY_S)

    async def _handle(self, link: Link[Any], tx: Any) -> None:
        try:
            with link.around_handler():
                for event in self._lease.events:
                    link.guard.check()  # a cancelled batch starts no further handler
                    self._event = event
                    await self._run.handlers.handle(tx, event)

                    if callbacks := link.take_callbacks():
                        self._callbacks.append((event, callbacks))
                await link.flush()
        finally:
            link.revoke()

    async def _watch(self, line: Line, step: Step[None], checks_lease: bool) -> BaseException | None:
        """Runs the application's code. Returns its error, or the reason why it was cancelled."""
        settings = self._run.settings
        handling = line.runner.start(self._caught(step))
        loss = asyncio.create_task(self._loss(checks_lease))
        message = f"the handler is still running after {settings.warn_after_s:g} s"
        warning = asyncio.get_running_loop().call_later(settings.warn_after_s, self._warn, message)

        try:
            ends: list[asyncio.Future[Any]] = [handling, loss, self._run.cancelling]
            await asyncio.wait(ends, timeout=settings.timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            warning.cancel()
            loss.cancel()
            if not handling.done():
                self._was_outside = checks_lease and line.link.guard.is_busy and line.link.is_autocommitting()
                line.abandon_handler()
                self._cancellation.set()

        if handling.done():
            return handling.result()
        if loss.done():
            return ConnectionError("the handler has lost its transaction")
        if self._run.cancelling.done():
            self._warn("the shutdown's deadline has passed, so the handler is cancelled")
            return TryLater(timedelta(0), "the worker shut down before the handler returned")
        return TimeoutError(f"the handler exceeded its timeout of {settings.timeout_s:g} s")

    async def _caught(self, step: Step[None]) -> BaseException | None:
        try:
            with cancelled_by(self._cancellation):
                await step
        except (Exception, asyncio.CancelledError) as error:
            return error
        except GeneratorExit:
            raise
        except BaseException as error:  # such as SystemExit
            self._run.fail(error)
            return error
        return None

    async def _loss(self, checks_lease: bool) -> None:
        """Returns once the handler's transaction is gone."""
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            if checks_lease and await self._is_lost():
                return

    async def _is_lost(self) -> bool:
        with suppress(Exception):  # the dispatcher reports an outage
            async with self._run.lines.borrow() as line:
                return await line.call(self._run.queue.is_lost(line.link.wire, self._lease))
        return False

    async def _commit(self, line: Line) -> Outcome | None:
        try:
            is_atomic = await line.call(self._run.queue.commit(line.link, self._lease))
        except Exception as error:
            if sqlstate(error) == "25P02":
                message = "the handler ignored an error that aborted its transaction; hint: use a savepoint"
                return await self._roll_back(line, RuntimeError(message))

            await self._clean_up(line, is_sound=is_conflict(error))
            return self._outcome(error, has_ended=sqlstate(error) == "PB014")

        if not is_atomic:
            self._warn("the handler committed by itself, so its writes were not atomic")

        await self._run_callbacks(line)
        return None

    async def _run_callbacks(self, line: Line) -> None:
        """The failure of one event's callback must not drop those of the batch's other events."""
        has_failed = False

        for event, callbacks in self._callbacks:
            self._event = event
            if self._cancellation.is_set():
                self._warn("the event is applied, but its callbacks did not run, because an earlier one was cancelled")
            elif failure := await self._watch(line, _called(callbacks), checks_lease=False):
                self._warn("the event is applied, but a callback failed after the commit", failure)
                has_failed = True

        if has_failed:
            line.sever()

    async def _roll_back(self, line: Line, error: BaseException) -> Outcome:
        is_cancelled = self._cancellation.is_set()
        is_sound = not is_cancelled and not is_read_only(error)
        has_ended = self._was_outside

        if not is_rolled_back(error) and not (is_cancelled and line.link.guard.is_busy):
            try:
                limit_s = _CANCELLED_PROBE_MAX_S if is_cancelled else None
                has_ended = not await line.call(self._run.queue.probe(line.link), limit_s)
            except Exception:
                is_sound = False

        await self._clean_up(line, is_sound)
        if is_cancelled:
            await asyncio.sleep(_UNWIND_S)
        return self._outcome(error, has_ended)

    async def _clean_up(self, line: Line, is_sound: bool) -> None:
        if is_sound:
            with suppress(Exception):
                return await line.call(line.link.roll_back())
        line.sever()

    def _outcome(self, error: BaseException, has_ended: bool) -> Outcome:
        outcome = outcome_of(error, has_ended)
        if outcome.kind == "unhandled":
            self._warn(outcome.reason)
        elif outcome.kind != "deferred":
            self._warn("the handler ended its own transaction" if has_ended else "the handler failed", error)
        return outcome

    async def _record(self, outcome: Outcome) -> None:
        """Tries until the outcome is stored. Otherwise the event would run again, even if some writes have stayed."""
        run = self._run
        limit_s = run.settings.statement_timeout_s + _SEIZE_MAX_S
        pause_s = PAUSE_MIN_S

        while True:
            try:
                async with run.lines.borrow() as line:
                    return await line.call(run.queue.end(line.link.wire, self._lease, outcome), limit_s)
            except Exception as error:
                self._warn(f"could not record the failure yet: {error!r}")
                if isinstance(error, UnicodeError) or sqlstate(error).startswith("22"):  # the encoding is not UTF-8
                    outcome = replace(outcome, reason=outcome.reason.encode("ascii", "backslashreplace").decode())

            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, OUTAGE_PAUSE_MAX_S)

    def _warn(self, message: str, error: BaseException | None = None) -> None:
        consumer = self._run.settings.consumer
        log.warning("consumer %s, event %s: %s", consumer, self._event.event_id, message, exc_info=error)


async def _called(function: Callable[[], None]) -> None:
    function()
