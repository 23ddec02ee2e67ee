"""Applies one lease from its begin to its commit, on the thread or task of a slot."""

import asyncio
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import nullcontext
from contextvars import Context, copy_context
from datetime import timedelta
from functools import partial
from itertools import filterfalse, groupby
from time import monotonic
from typing import Any

from postbox._beside import Watch
from postbox._borrowed import Borrowed
from postbox._context import cancelled_by
from postbox._database import AsyncDatabase, Link
from postbox._errors import PauseConsumer, TryLater
from postbox._event import ReceivedEvent
from postbox._inspection import is_a, printable
from postbox._repeats import repeating
from postbox._stepping import in_context
from postbox._worker.carrier import unwrapped
from postbox._worker.failure import is_pause
from postbox._worker.failure_log import name_of
from postbox._worker.handlers import Call
from postbox._worker.lease import Lease
from postbox._worker.progress import Progress, Stage
from postbox._worker.run import Run, log

type _Code = Callable[[], Coroutine[Any, Any, None]]


class Attempt:
    def __init__(self, run: Run, lease: Lease, progress: Progress) -> None:
        self._run = run
        self.progress = progress
        progress.start_attempt()
        self.lease = lease
        self.started_at = monotonic()
        # The events whose handler or callback has started last. Only a list has several.
        self.events = lease.events if run.handlers.takes_lists else lease.events[:1]
        self.is_applied = False
        self.cancellation = threading.Event()
        # Whether the handler was cancelled during a statement outside its transaction, where no probe is possible.
        self.was_outside = False
        # The application's code that still waits for the commit.
        self.callbacks: deque[tuple[list[ReceivedEvent], Context, Callable[[], None]]] = deque()

    async def apply_in_transaction(self, borrowed: Borrowed) -> BaseException | None:
        """Returns the error of the stage that has failed, and leaves the rollback to the caller."""
        try:
            error = await self._transaction(borrowed)
        except Exception as raised:
            error = raised

        self.progress.end()
        return error

    async def _transaction(self, borrowed: Borrowed) -> BaseException | None:
        queue = self._run.queue
        if not borrowed.is_open:
            self._start("connect")
            await borrowed.open()

        self._start("begin")
        link = borrowed.link
        tx = await queue.begin(link, self.lease)

        self._start("handler")
        if (error := await self._call_handlers(lambda: self._handle(link, tx))) is not None:
            return error

        self._start("commit")
        is_atomic = await borrowed.committing(queue.commit(link, self.lease))
        self.is_applied = True
        if not is_atomic:
            self.warn("the handler committed by itself, so its writes were not atomic")

        if self.callbacks and not await self._run_callbacks():
            borrowed.sever()

        # A pool may reset the session, so that nothing of this handler reaches the next.
        if not link.is_kept and not link.is_broken:
            self._start("release")
            await borrowed.close()
        return None

    async def apply_without_transaction(self) -> BaseException | None:
        """Returns the handler's error. Does not call the handler if another worker may have taken the aggregate."""
        error = None

        # The dispatcher cancels only handlers that have started, so the check must follow the start.
        self._start("handler")
        if monotonic() < self._run.safe_until:
            error = await self._call_handlers(self._handle_without_transaction)
            self.is_applied = error is None

        self.progress.end()
        if self.is_applied:
            self._run.held.done.append(self.lease.id)
        return error

    def _start(self, stage: Stage) -> None:
        self.progress.start(stage, self.lease.id)

    async def _handle_without_transaction(self) -> None:
        for call in self._run.handlers.calls_for(filterfalse(self.lease.is_repeat, self.lease.events)):
            self.events = call.events
            async with self._run.database._scope.without_transaction():
                await in_context(copy_context(), self._run.handlers.handle(None, call))

    async def _handle(self, link: Link[Any], tx: Any) -> None:
        try:
            # A list is decoded as a whole before the handler gets any part of it.
            parts = [
                (is_repeat, self._run.handlers.calls_for(events))
                for is_repeat, events in groupby(self.lease.events, self.lease.is_repeat)
            ]

            async with self._run.database._scope.in_transaction(lambda: tx):
                with link.around_handler(), Watch(tx, link.driver, link.guard):
                    for is_repeat, calls in parts:
                        with repeating(tx, link.driver, link.guard) if is_repeat else nullcontext():
                            await self._handle_and_flush(link, tx, calls)
            link.guard.raise_refusal()
        finally:
            link.revoke()

    async def _handle_and_flush(self, link: Link[Any], tx: Any, calls: Sequence[Call]) -> None:
        """An ORM's flush hooks may publish, so repeats and first deliveries never share a flush."""
        for call in calls:
            link.guard.check()  # a cancelled batch starts no further handler
            self.events = call.events
            context = copy_context()  # what a handler sets must not reach the next event
            await in_context(context, self._run.handlers.handle(tx, call))

            if callbacks := link.take_callbacks():
                self.callbacks.append((call.events, context, callbacks))

        await in_context(context, link.flush())  # an ORM's hooks may read what the handler has set

    async def _run_callbacks(self) -> bool:
        """Returns whether all have succeeded. The failure of one event's callback must not drop those of the others."""
        have_succeeded = True

        while self.callbacks:
            self._start("callback")
            self.events, context, callbacks = self.callbacks.popleft()

            if (error := await self._call(partial(_called, context, callbacks))) is not None:
                self.log_failed_callback(error)
                have_succeeded = False
        return have_succeeded

    async def _call_handlers(self, handlers: _Code) -> BaseException | None:
        """After a request for a pause, no further lease starts, although the database does not know of it yet."""
        error = await self._call(handlers)
        if error is not None and is_pause(error):
            self._run.pause.request(self.lease.id)
            self._run.wake()
        return error

    async def _call(self, code: _Code) -> BaseException | None:
        """Runs the application's code as the present step, and returns its error."""
        error: BaseException | None

        if self._run.cancelling.done():
            error = self.shutdown_error()
        elif isinstance(self._run.database, AsyncDatabase):
            error = await self._in_own_task(code)
        else:
            error = await self._caught(code)

        self.progress.end()
        return error

    async def _in_own_task(self, code: _Code) -> BaseException | None:
        """What a handler ties to its task, such as a scoped session or a cancellation, must not reach the next."""
        try:
            return await asyncio.create_task(self._caught(code))
        except asyncio.CancelledError as error:
            return error

    async def _caught(self, code: _Code) -> BaseException | None:
        process_id = os.getpid()
        error: BaseException | None = None

        with cancelled_by(self.cancellation):
            try:
                await unwrapped(code())
            except GeneratorExit:
                raise
            except BaseException as raised:
                error = raised

        if os.getpid() != process_id:  # a child that the handler has forked must not go on as a worker
            os._exit(_exit_code(error))
        if error is not None and is_a(error, KeyboardInterrupt):  # Ctrl-C interrupts the main thread's code
            self._run.fail(error)
        return error

    def shutdown_error(self) -> TryLater:
        self.warn("the shutdown's deadline has passed, so the handler is cancelled")
        return TryLater(timedelta(0), "the worker shut down before the handler returned")

    def log_failed_callback(self, error: BaseException) -> None:
        is_failure = not is_a(error, TryLater) and not is_a(error, PauseConsumer)  # a shutdown cancels with `TryLater`
        level = logging.ERROR if is_failure else logging.WARNING
        self._log(level, "the event is applied, but a callback failed after the commit", printable(error))

    def warn(self, message: str) -> None:
        self._log(logging.WARNING, message)

    def _log(self, level: int, message: str, error: BaseException | None = None) -> None:
        consumer = self._run.settings.consumer
        log.log(level, "consumer %s, %s: %s", consumer, name_of(self.events), message, exc_info=error)


async def _called(context: Context, function: Callable[[], None]) -> None:
    context.run(function)


def _exit_code(error: BaseException | None) -> int:
    code = error.code if isinstance(error, SystemExit) else error
    return code if isinstance(code, int) else int(code is not None)
