"""The state that the dispatcher and the slots of one run share."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any

from postbox import _versions
from postbox._database import AsyncDatabase, Database
from postbox._inspection import message_of, printable
from postbox._worker.failure_log import FailureLog
from postbox._worker.handlers import Handlers
from postbox._worker.held import Held
from postbox._worker.lines import Lines
from postbox._worker.pause import Pause
from postbox._worker.queue import Queue
from postbox._worker.settings import Settings

log = logging.getLogger("postbox")


class Run:
    def __init__(self, database: Database[Any] | AsyncDatabase[Any], settings: Settings, handlers: Handlers) -> None:
        self._loop = asyncio.get_running_loop()
        self.database = database
        self.settings = settings
        self.handlers = handlers
        self.queue = Queue(settings)
        self.lines = Lines(database, settings, handlers.has_any_with_transaction)
        self.held = Held(settings.concurrency)
        self.pause = Pause()
        self.failure_log = FailureLog(settings.consumer)
        # Until then, no other worker can take the aggregate of a lease without a transaction.
        self.safe_until = -inf
        self.woken = asyncio.Event()
        # Whether the dispatcher is in a wait that a commit does not end.
        self.is_quiet = False
        self.is_stopping = False
        self.stopping: asyncio.Future[None] = self._loop.create_future()
        # Resolves when the shutdown's deadline has passed.
        self.cancelling: asyncio.Future[None] = self._loop.create_future()
        self.failure: BaseException | None = None
        # The reason of the handler's pause that has ended a run until empty.
        self.pause_reason: str | None = None

    def may_start(self) -> bool:
        """Whether the waiting leases may start. If not, the dispatcher's next call returns them."""
        return not self.is_stopping and not self.pause.covers(self.held.taken_at)

    def wake(self) -> None:
        """Ends the dispatcher's wait. Safe in any thread."""
        self._soon(self.woken.set)

    def stop(self) -> None:
        """Safe in any thread, and in a signal handler."""
        self.is_stopping = True
        self._soon(self._announce_stop)
        self.wake()

    def fail(self, error: BaseException) -> None:
        """Ends the run with this error. It is logged too, because nobody may be waiting for a background worker."""
        if self.failure is None:
            self.failure = error
            shown = printable(error)
            _versions.name_outdated(shown)
            log.error("the worker of %s stops: %s", self.settings.consumer, message_of(error), exc_info=shown)
            self.stop()

    def check_task(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)

    def _announce_stop(self) -> None:
        if not self.stopping.done():
            self.stopping.set_result(None)

    def _soon(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the run has ended, and its loop is closed
            self._loop.call_soon_threadsafe(function)
