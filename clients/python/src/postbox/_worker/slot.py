"""Lends a thread or task and a connection to a series of attempts, and enforces their deadlines."""

import asyncio
from math import inf
from time import monotonic
from typing import Any, Literal

from postbox._borrowed import Borrowed
from postbox._worker.attempt import Attempt
from postbox._worker.failure import failure_of
from postbox._worker.lease import Lease
from postbox._worker.lines import Line
from postbox._worker.progress import Progress, Step
from postbox._worker.recovery import Recovery
from postbox._worker.run import Run


class Slot:
    def __init__(self, run: Run, lease: Lease) -> None:
        self._run = run
        self._progress = Progress()
        self.attempt = Attempt(run, lease, self._progress)
        self.has_transaction = run.handlers.needs_transaction(lease.events[0])
        # Resolves with the reason once the worker has given up on a step.
        self._given_up: asyncio.Future[Exception] = asyncio.Future()
        self._reported: Step | None = None

    @property
    def step(self) -> Step | None:
        return None if self._given_up.done() else self._progress.step

    def cancel(self, step: Step, reason: Exception) -> None:
        """Does nothing if the step has ended."""
        if self._progress.give_up(step):
            self._given_up.set_result(reason)

    async def work(self) -> None:
        """A lease that is neither applied nor ended here returns to the queue with the dispatcher's next call."""
        try:
            with self._run.lines.reserve(self.has_transaction) as line:
                if not self.has_transaction:
                    return await self._work_without_transaction(line)

                while await self._work_in_turn(line) == "borrow_again":
                    pass
        finally:
            self._run.pause.record(self.attempt.lease.id, monotonic())

    async def _work_in_turn(self, line: Line) -> Literal["done", "borrow_again"]:
        run = self._run
        async with run.lines.turn(run.stopping) as has_turn:
            if not has_turn or run.pause.covers(self.attempt.started_at):
                return "done"

            try:
                async with run.lines.borrow(line, has_turn=True):
                    error = await self._watch(line)

                    # Between two attempts, the thread asks the pool directly. Only `Lines` can share a connection.
                    if error is not None and self._progress.stage == "connect" and not line.is_spent:
                        return "borrow_again"

                    failure = None if error is None else await Recovery(run, self.attempt, line).end_transaction(error)
            except Exception as unexpected:
                failure = Recovery(run, self.attempt, line).failure_of_worker(unexpected)

            if failure is not None:
                await Recovery(run, self.attempt, line).record(failure)
            return "done"

    async def _work_without_transaction(self, line: Line) -> None:
        run = self._run
        if run.pause.covers(self.attempt.started_at):
            return

        if (error := await self._watch(line)) is not None:
            await Recovery(run, self.attempt, run.lines.recorder).record(failure_of(error, has_transaction=False))

    async def _apply_all(self, borrowed: Borrowed) -> BaseException | None:
        """Runs on the slot's thread or task, until an attempt fails or no suitable lease waits."""
        while True:
            attempt = self.attempt
            if self.has_transaction:
                error = await attempt.apply_in_transaction(borrowed)
            else:
                error = await attempt.apply_without_transaction()

            if error is not None or not attempt.is_applied or not self._start_next(borrowed):
                return error

    def _start_next(self, borrowed: Borrowed) -> bool:
        run = self._run
        now = monotonic()
        must_end = self.has_transaction and (borrowed.link.is_broken or run.lines.must_make_room(now))
        if must_end or not run.may_start():
            return False

        lease = run.held.replace(self.attempt.lease, now, self._suits)
        if lease is None:
            return False

        self.attempt = Attempt(run, lease, self._progress)
        has_news = not self.has_transaction or (not run.is_quiet and run.held.wanted(now) > 0)
        if has_news and not run.woken.is_set():
            run.wake()
        return True

    def _suits(self, lease: Lease) -> bool:
        return self._run.handlers.needs_transaction(lease.events[0]) == self.has_transaction

    async def _watch(self, line: Line) -> BaseException | None:
        """Returns the last attempt's error, or the reason why it was given up."""
        applying = line.runner.start(self._apply_all(line.borrowed))
        cancelling = self._run.cancelling

        try:
            while not applying.done() and not self._given_up.done():
                wait_s = self._enforce_deadlines()
                ends: list[asyncio.Future[Any]] = [applying, self._given_up]
                if not cancelling.done():
                    ends.append(cancelling)

                await asyncio.wait(ends, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            if self._given_up.done() or not applying.done() or applying.cancelled():
                self._leave_behind(line)

        if self._given_up.done():
            return self._given_up.result()
        if applying.cancelled():
            return ConnectionError("the worker's task was cancelled")
        return applying.result()

    def _leave_behind(self, line: Line) -> None:
        self._progress.abort()
        step = self._progress.step

        if step is not None and step.is_applications:
            is_busy = step.stage == "handler" and self.has_transaction and line.link.guard.is_busy
            self.attempt.was_outside = is_busy and line.link.is_autocommitting()

            line.abandon_handler()
            self.attempt.cancellation.set()
        elif self.has_transaction:
            line.sever()

    def _enforce_deadlines(self) -> float:
        """Returns the time until the next look. No step that starts meanwhile can have an earlier deadline."""
        settings = self._run.settings
        timeout_s = settings.timeout_s or inf
        wait_s = min(timeout_s, settings.warn_after_s, settings.statement_timeout_s)

        step = self.step
        if step is None:
            return wait_s

        elapsed_s = monotonic() - step.started_at
        left_s = self._check_application(step, elapsed_s) if step.is_applications else self._check_own(step, elapsed_s)
        return min(wait_s, max(left_s, 0))

    def _check_own(self, step: Step, elapsed_s: float) -> float:
        """Returns the time that the step has left."""
        timeout_s = self._run.settings.statement_timeout_s
        if elapsed_s >= timeout_s:
            self.cancel(step, TimeoutError(f"the database did not answer within {timeout_s:g} s"))
        return timeout_s - elapsed_s

    def _check_application(self, step: Step, elapsed_s: float) -> float:
        """Returns the time until the step is due to be reported or cancelled."""
        timeout_s = self._run.settings.timeout_s or inf
        warn_after_s = self._run.settings.warn_after_s

        if elapsed_s >= warn_after_s and self._reported is not step:
            self._reported = step
            self.attempt.warn(f"the handler is still running after {warn_after_s:g} s")

        if self._run.cancelling.done():
            self.cancel(step, self.attempt.shutdown_error())
        elif elapsed_s >= timeout_s:
            self.cancel(step, TimeoutError(f"the handler exceeded its timeout of {timeout_s:g} s"))

        return (timeout_s if self._reported is step else min(timeout_s, warn_after_s)) - elapsed_s
