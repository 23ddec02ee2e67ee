"""The state that the dispatcher and the attempts of one run share."""

import asyncio
import logging
from contextlib import suppress
from typing import Any

from postbox import _versions
from postbox._database import AsyncDatabase, Database
from postbox._worker.handlers import Handlers
from postbox._worker.held import Held
from postbox._worker.lines import Lines
from postbox._worker.queue import Queue
from postbox._worker.settings import Settings

log = logging.getLogger("postbox")


class Run:
    def __init__(self, database: Database[Any] | AsyncDatabase[Any], settings: Settings, handlers: Handlers) -> None:
        self._loop = asyncio.get_running_loop()
        self.settings = settings
        self.handlers = handlers
        self.queue = Queue(settings)
        self.lines = Lines(database, settings.statement_timeout_s)
        self.held = Held(settings.concurrency)
        self.attempts: set[asyncio.Task[None]] = set()
        self.woken = asyncio.Event()
        self.is_stopping = False
        self.stopping = asyncio.Event()
        # Resolves when the shutdown's deadline has passed.
        self.cancelling: asyncio.Future[None] = self._loop.create_future()
        self.failure: BaseException | None = None

    def wake(self) -> None:
        """Ends the dispatcher's wait. Safe in any thread."""
        self._set(self.woken)

    def stop(self) -> None:
        """Safe in any thread, and in a signal handler."""
        self.is_stopping = True
        self._set(self.stopping)
        self.wake()

    def fail(self, error: BaseException) -> None:
        """Ends the run with this error. It is logged too, because nobody may be waiting for a background worker."""
        if self.failure is None:
            self.failure = error
            _versions.name_outdated(error)
            log.error("the worker of %s stops: %s", self.settings.consumer, error, exc_info=error)
            self.stop()

    def check_task(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            self.fail(error)

    def _set(self, event: asyncio.Event) -> None:
        with suppress(RuntimeError):  # the run has ended, and its loop is closed
            self._loop.call_soon_threadsafe(event.set)
