"""Applies one lease: begins its transaction, watches its handlers, and commits or records the failure."""

import asyncio
import os
import threading
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from contextvars import Context, copy_context
from dataclasses import replace
from datetime import timedelta
from itertools import groupby
from time import monotonic
from typing import Any

from postbox._beside import watching
from postbox._context import cancelled_by
from postbox._database import Link
from postbox._errors import TryLater
from postbox._event import ReceivedEvent
from postbox._inspection import printable
from postbox._repeats import repeating
from postbox._sqlstate import is_conflict, is_read_only, is_rolled_back, sqlstate
from postbox._stepping import in_context
from postbox._worker.carrier import unwrapped
from postbox._worker.failure import Failure, Verdict, failure_of, is_fatal, is_pause
from postbox._worker.lease import Lease
from postbox._worker.lines import Line
from postbox._worker.run import Run, Running, log
from postbox._worker.runner import Step
from postbox._worker.settings import OUTAGE_PAUSE_MAX_S, PAUSE_MIN_S

_CANCELLED_PROBE_MAX_S = 1.0
# Lets a call that the guard does not see, such as COPY under an ORM, fail before its connection is closed.
_UNWIND_S = 0.1
# `fail_lease` may need this long to terminate the session that holds the lease.
_SEIZE_MAX_S = 3.0


class Attempt:
    def __init__(self, run: Run, lease: Lease) -> None:
        self._run = run
        self._lease = lease
        self._started_at = monotonic()
        self._event = lease.events[0]
        self._has_transaction = run.handlers.needs_transaction(self._event)
        self.has_committed = False
        self._cancellation = threading.Event()
        # Whether the handler was cancelled during a statement outside its transaction, where no probe is possible.
        self._was_outside = False
        self._has_logged = False
        self._has_asked_for_pause = False
        self._callbacks: list[tuple[ReceivedEvent, Context, Callable[[], None]]] = []

    async def apply(self) -> None:
        """A lease that is neither applied nor ended here returns to the queue with the dispatcher's next call."""
        try:
            with self._run.lines.slot(self._has_transaction) as line:
                await (self._apply_in_turn(line) if self._has_transaction else self._apply_without_transaction(line))
        finally:
            if self._has_asked_for_pause:
                self._run.pause.record(monotonic())

    async def _apply_in_turn(self, line: Line) -> None:
        run = self._run
        async with run.lines.turn(run.stopping) as has_turn:
            if not has_turn or run.pause.covers(self._started_at):
                return

            if failure := await self._apply_in_transaction(line):
                await self._record(line, failure)
            else:
                self.has_committed = True

    async def _apply_without_transaction(self, line: Line) -> None:
        run = self._run
        if self._lease.is_repeat(self._event):
            return run.held.done.append(self._lease.id)
        if monotonic() >= run.safe_until or run.pause.covers(self._started_at):
            return

        error = await self._run_handlers(line, self._handle_without_transaction())
        if error is None:
            run.held.done.append(self._lease.id)
        else:
            await self._record(run.lines.recorder, failure_of(error, has_transaction=False))

    async def _handle_without_transaction(self) -> None:
        async with self._run.database._scope.without_transaction():
            await in_context(copy_context(), self._run.handlers.handle(None, self._event))

    async def _apply_in_transaction(self, line: Line) -> Failure | None:
        has_begun = False
        try:
            async with self._run.lines.borrow(line, has_turn=True):
                tx = await line.call(self._run.queue.begin(line.link, self._lease))
                has_begun = True

                error = await self._run_handlers(line, self._handle(line.link, tx))
                return await (self._commit(line) if error is None else self._roll_back(line, error))
        except Exception as unexpected:
            return failure_of(unexpected) if has_begun else self._not_begun(unexpected)

    def _not_begun(self, error: Exception) -> Failure:
        if is_fatal(error):
            self._run.fail(error)
        else:
            self._warn(f"cannot begin the transaction: {error!r}")
        return failure_of(error, "not_begun")

    async def _handle(self, link: Link[Any], tx: Any) -> None:
        try:
            async with self._run.database._scope.in_transaction(lambda: tx):
                with link.around_handler(), watching(tx, link.driver, link.guard):
                    for is_repeat, events in groupby(self._lease.events, self._lease.is_repeat):
                        with repeating(tx, link.driver, link.guard) if is_repeat else nullcontext():
                            await self._handle_and_flush(link, tx, events)
            link.guard.raise_refusal()
        finally:
            link.revoke()

    async def _handle_and_flush(self, link: Link[Any], tx: Any, events: Iterable[ReceivedEvent]) -> None:
        """An ORM's flush hooks may publish, so repeats and first deliveries never share a flush."""
        for event in events:
            link.guard.check()  # a cancelled batch starts no further handler
            self._event = event
            context = copy_context()  # what a handler sets must not reach the next event
            await in_context(context, self._run.handlers.handle(tx, event))

            if callbacks := link.take_callbacks():
                self._callbacks.append((event, context, callbacks))

        await in_context(context, link.flush())  # an ORM's hooks may read what the handler has set

    async def _run_handlers(self, line: Line, step: Step[None]) -> BaseException | None:
        """After a request for a pause, no further lease starts, although the database does not know of it yet."""
        error = await self._watch(line, step, checks_lease=True)
        if error is not None and is_pause(error):
            self._has_asked_for_pause = True
            self._run.pause.request()
            self._run.woken.set()
        return error

    async def _watch(self, line: Line, step: Step[None], checks_lease: bool) -> BaseException | None:
        """Runs the application's code. Returns its error, or the reason why it was cancelled."""
        settings = self._run.settings
        handling = line.runner.start(self._caught(step))
        loss: asyncio.Future[Exception] = asyncio.Future()
        if checks_lease:
            self._run.running[self._lease.id] = Running(monotonic(), self._has_transaction, loss)

        message = f"the handler is still running after {settings.warn_after_s:g} s"
        warning = asyncio.get_running_loop().call_later(settings.warn_after_s, self._warn, message)

        try:
            ends: list[asyncio.Future[Any]] = [handling, loss, self._run.cancelling]
            await asyncio.wait(ends, timeout=settings.timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            warning.cancel()
            self._run.running.pop(self._lease.id, None)
            if not handling.done():
                is_busy = checks_lease and self._has_transaction and line.link.guard.is_busy
                self._was_outside = is_busy and line.link.is_autocommitting()
                line.abandon_handler()
                self._cancellation.set()

        if handling.done():
            return handling.result()
        if loss.done():
            return loss.result()
        if self._run.cancelling.done():
            self._warn("the shutdown's deadline has passed, so the handler is cancelled")
            return TryLater(timedelta(0), "the worker shut down before the handler returned")
        return TimeoutError(f"the handler exceeded its timeout of {settings.timeout_s:g} s")

    async def _caught(self, step: Step[None]) -> BaseException | None:
        process_id = os.getpid()

        with cancelled_by(self._cancellation):
            try:
                await unwrapped(step)
            except GeneratorExit:
                raise
            except KeyboardInterrupt as error:  # Ctrl-C interrupts whichever code runs in the main thread
                self._run.fail(error)
                return error
            except SystemExit as error:
                if os.getpid() != process_id:  # a child that the handler has forked must not go on as a worker
                    os._exit(error.code if isinstance(error.code, int) else int(error.code is not None))
                return error
            except BaseException as error:
                return error
        return None

    async def _commit(self, line: Line) -> Failure | None:
        try:
            is_atomic = await line.call(line.borrowed.committing(self._run.queue.commit(line.link, self._lease)))
        except Exception as error:
            if error is line.link.guard.refusal:
                return await self._roll_back(line, error)
            if sqlstate(error) == "25P02":
                message = "the handler ignored an error that aborted its transaction; hint: use a savepoint"
                return await self._roll_back(line, RuntimeError(message))

            await self._clean_up(line, is_sound=is_conflict(error))
            return failure_of(error)

        if not is_atomic:
            self._warn("the handler committed by itself, so its writes were not atomic")

        await self._run_callbacks(line)
        return None

    async def _run_callbacks(self, line: Line) -> None:
        """The failure of one event's callback must not drop those of the batch's other events."""
        has_failed = False

        for event, context, callbacks in self._callbacks:
            self._event = event
            if self._cancellation.is_set():
                self._warn("the event is applied, but its callbacks did not run, because an earlier one was cancelled")
            elif (error := await self._watch(line, _called(context, callbacks), checks_lease=False)) is not None:
                self._warn("the event is applied, but a callback failed after the commit", printable(error))
                has_failed = True

        if has_failed:
            line.sever()

    async def _roll_back(self, line: Line, error: BaseException) -> Failure:
        if not is_rolled_back(error):  # the handler may have hidden a deadlock
            error = line.link.guard.rolled_back_by or error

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

        failure = failure_of(error, "ended" if has_ended else None)
        if failure.kind == "later" and not is_cancelled:  # only this event of the batch waits
            return replace(failure, code=self._event.event_id)
        return failure

    async def _clean_up(self, line: Line, is_sound: bool) -> None:
        if is_sound and not line.link.guard.is_exposed:
            with suppress(Exception):
                return await line.call(line.link.roll_back())
        line.sever()

    async def _record(self, line: Line, failure: Failure) -> None:
        """Tries until the outcome is stored. Otherwise the event would run again, even if some writes have stayed."""
        run = self._run
        deadline = monotonic() + run.settings.statement_timeout_s
        pause_s = PAUSE_MIN_S

        while not run.is_stopping or monotonic() < deadline:
            try:
                return await self._try_to_record(line, failure)
            except Exception as error:
                self._warn(f"could not record the failure yet: {error!r}")
                if isinstance(error, UnicodeError) or sqlstate(error).startswith("22"):  # the encoding is not UTF-8
                    failure = replace(failure, reason=failure.reason.encode("ascii", "backslashreplace").decode())

            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, OUTAGE_PAUSE_MAX_S)

        run.held.unsettled.append(self._lease.id)

    async def _try_to_record(self, line: Line, failure: Failure) -> None:
        run = self._run
        limit_s = run.settings.statement_timeout_s + _SEIZE_MAX_S
        verdict = Verdict("unknown")

        try:
            async with run.lines.borrow(line, has_turn=self._has_transaction):
                verdict = await line.call(run.queue.fail(line.link.wire, self._lease, failure), limit_s)
        finally:
            self._log(failure, verdict)

    def _log(self, failure: Failure, verdict: Verdict) -> None:
        is_quiet = self._has_logged or failure.kind == "not_begun" or verdict.outcome == "deferred"
        if is_quiet and not verdict.note and not verdict.is_dead:
            return

        self._has_logged = True
        first_line = failure.reason.partition("\n")[0]  # drivers put a statement's values on further lines
        message = f"the handler failed: {first_line}"
        if verdict.outcome == "ended":
            message = f"the handler ended its own transaction, so check its writes: {first_line}"
        if verdict.note:
            message += f"; {verdict.note}"

        error = None if failure.kind == "unhandled" else failure.error
        self._run.failure_log.add(self._event, message, error, verdict.is_dead, monotonic())

    def _warn(self, message: str, error: BaseException | None = None) -> None:
        consumer = self._run.settings.consumer
        log.warning("consumer %s, event %s: %s", consumer, self._event.event_id, message, exc_info=error)


async def _called(context: Context, function: Callable[[], None]) -> None:
    context.run(function)
