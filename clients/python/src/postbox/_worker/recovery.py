"""Ends the transaction of an attempt that has failed, and records the failure. It runs on the event loop."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from time import monotonic

from postbox._sqlstate import is_conflict, is_read_only, is_rolled_back, sqlstate
from postbox._worker.attempt import Attempt
from postbox._worker.failure import Failure, Verdict, failure_of, is_fatal
from postbox._worker.failure_log import Severity
from postbox._worker.lines import Line
from postbox._worker.run import Run
from postbox._worker.settings import OUTAGE_PAUSE_MAX_S, PAUSE_MIN_S

_CANCELLED_PROBE_MAX_S = 1.0
# Lets a call that the guard does not see, such as COPY under an ORM, fail before its connection is closed.
_UNWIND_S = 0.1
# `fail_lease` may need this long to terminate the session that holds the lease.
_SEIZE_MAX_S = 3.0


class Recovery:
    def __init__(self, run: Run, attempt: Attempt, line: Line) -> None:
        self._run = run
        self._attempt = attempt
        self._line = line
        self._has_logged = False

    async def end_transaction(self, error: BaseException) -> Failure | None:
        """Returns the failure to record, unless the lease has committed."""
        match self._attempt.progress.stage:
            case "handler":
                return await self._roll_back(error)
            case "commit":
                return await self._after_failed_commit(error)
            case "callback":
                self._drop_callbacks(error)

        self._line.sever()
        return self.failure_of_worker(error)

    def failure_of_worker(self, error: BaseException) -> Failure | None:
        """For an error that is not the handler's."""
        if self._attempt.is_applied:
            return None
        if self._attempt.progress.stage not in ("connect", "begin"):
            return failure_of(error)

        if not isinstance(error, Exception) or is_fatal(error):
            self._run.fail(error)
        else:
            self._attempt.warn(f"cannot begin the transaction: {error!r}")
        return failure_of(error, "not_begun")

    def _drop_callbacks(self, error: BaseException) -> None:
        attempt = self._attempt
        attempt.log_failed_callback(error)

        for events, _, _ in attempt.callbacks:
            attempt.events = events
            attempt.warn("the event is applied, but its callbacks did not run, because an earlier one was cancelled")

    async def _after_failed_commit(self, error: BaseException) -> Failure:
        if error is self._line.link.guard.refusal:
            return await self._roll_back(error)
        if sqlstate(error) == "25P02":
            message = "the handler ignored an error that aborted its transaction; hint: use a savepoint"
            return await self._roll_back(RuntimeError(message))

        await self._clean_up(is_sound=is_conflict(error))
        return failure_of(error)

    async def _roll_back(self, error: BaseException) -> Failure:
        line = self._line
        if not is_rolled_back(error):  # the handler may have hidden a deadlock
            error = line.link.guard.rolled_back_by or error

        is_cancelled = self._attempt.cancellation.is_set()
        is_sound = not is_cancelled and not is_read_only(error)
        has_ended = self._attempt.was_outside

        if not is_rolled_back(error) and not (is_cancelled and line.link.guard.is_busy):
            try:
                limit_s = _CANCELLED_PROBE_MAX_S if is_cancelled else None
                has_ended = not await line.call(self._run.queue.probe(line.link), limit_s)
            except Exception:
                is_sound = False

        await self._clean_up(is_sound)
        if is_cancelled:
            await asyncio.sleep(_UNWIND_S)

        failure = failure_of(error, "ended" if has_ended else None)
        if failure.kind != "later" or is_cancelled:
            return failure

        # Only this event of a batch waits, but all events of a list do.
        return replace(failure, code="" if self._run.handlers.takes_lists else self._attempt.events[0].event_id)

    async def _clean_up(self, is_sound: bool) -> None:
        line = self._line
        if is_sound and not line.link.guard.is_exposed:
            with suppress(Exception):
                return await line.call(line.link.roll_back())
        line.sever()

    async def record(self, failure: Failure) -> None:
        """Tries until the outcome is stored. Otherwise the event would run again, even if some writes have stayed."""
        run = self._run
        deadline = monotonic() + run.settings.statement_timeout_s
        pause_s = PAUSE_MIN_S

        while not run.is_stopping or monotonic() < deadline:
            try:
                return await self._try_to_record(failure)
            except Exception as error:
                self._attempt.warn(f"could not record the failure yet: {error!r}")
                if isinstance(error, UnicodeError) or sqlstate(error).startswith("22"):  # the encoding is not UTF-8
                    failure = replace(failure, reason=failure.reason.encode("ascii", "backslashreplace").decode())

            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, OUTAGE_PAUSE_MAX_S)

        run.held.unsettled.append(self._attempt.lease.id)

    async def _try_to_record(self, failure: Failure) -> None:
        run = self._run
        line = self._line
        limit_s = run.settings.statement_timeout_s + _SEIZE_MAX_S
        verdict = Verdict("unknown")

        try:
            async with run.lines.borrow(line, has_turn=line is not run.lines.recorder):
                verdict = await line.call(run.queue.fail(line.link.wire, self._attempt.lease, failure), limit_s)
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

        severity = self._severity_of(failure, verdict)
        self._run.failure_log.add(self._attempt.events, message, failure.error, severity, monotonic())

    def _severity_of(self, failure: Failure, verdict: Verdict) -> Severity:
        if verdict.is_dead:
            return Severity.DEAD

        is_batch = len(self._attempt.lease.events) > 1
        return Severity.NOTICE if is_batch or failure.kind in ("later", "pause", "not_begun") else Severity.FAILED
