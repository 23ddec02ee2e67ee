"""One of a worker's concurrent loops: it holds a connection, takes events and applies them."""

import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from postbox import _queue
from postbox._database import Link, Listener
from postbox._errors import PostboxError, TryLater
from postbox._event import ReceivedEvent
from postbox._listen import listening
from postbox._queue import Failure, Lease
from postbox._sqlstate import is_conflict, sqlstate

_log = logging.getLogger("postbox")

# An idle loop asks again after a time that doubles from this up to the poll interval.
IDLE_MIN_S = 0.01
_RECONNECT_DELAY_S = 1.0
# A wait looks for a stop this often. A plain flag is the one signal that is safe from any thread or signal handler.
_STOP_CHECK_S = 0.1
# The wait after a failure that is not the event's fault.
_CONFLICT_DELAY = timedelta(milliseconds=20)


@dataclass(frozen=True)
class Settings:
    consumer: str
    schema: str
    batch: int
    poll_interval_s: float
    listen: bool


def _is_permanent(error: Exception) -> bool:
    """Class 42 is a missing object or privilege, and 3F a missing schema. The Python errors are mistakes in code."""
    mistakes = (PostboxError, TypeError, NameError, ImportError)
    return isinstance(error, mistakes) or sqlstate(error).startswith(("42", "3F"))


@dataclass
class Loop:
    settings: Settings
    connect: Callable[[], AbstractAsyncContextManager[Link[Any]]]
    handle: Callable[[Any, ReceivedEvent], Awaitable[None]]
    sleep: Callable[[float], Awaitable[None]]
    is_stopping: Callable[[], bool]
    # Outlives a lost connection, so that the next one can record it.
    _failure: Failure | None = None

    async def run(self) -> None:
        consumer = self.settings.consumer
        while not self.is_stopping():
            try:
                async with self.connect() as link:
                    async with listening(link, consumer) if self.settings.listen else nullcontext() as listener:
                        await self._work(link, listener)
            except Exception as error:
                if _is_permanent(error):
                    raise
                _log.warning("the database is unavailable; the worker of %s keeps trying: %r", consumer, error)
                await self._wait(_RECONNECT_DELAY_S, None)

    async def _work(self, link: Link[Any], listener: Listener | None) -> None:
        settings = self.settings
        idle_s = IDLE_MIN_S
        while True:
            if self._failure:
                await self._record(link, self._failure)
            if self.is_stopping():
                return
            if listener:
                await listener(0)  # the next `take` covers these, and psycopg would keep them without limit
            if lease := await _queue.take(link, settings.schema, settings.consumer, settings.batch):
                self._failure = await self._apply(link, lease)
                idle_s = IDLE_MIN_S
            else:
                await self._wait(idle_s, listener)
                idle_s = min(idle_s * 2, settings.poll_interval_s)

    async def _record(self, link: Link[Any], failure: Failure) -> None:
        try:
            await _queue.record(link, self.settings.schema, failure)
        except Exception as error:
            # Only a lost connection is worth another try. Any other error would recur, so the lease is left to expire.
            if sqlstate(error)[:2] not in ("", "08", "57") or isinstance(error, UnicodeError):
                self._failure = None
            raise
        self._failure = None

    async def _apply(self, link: Link[Any], lease: Lease) -> Failure | None:
        has_started = has_finished = False
        try:
            async with link.transaction() as tx:
                mark = await _queue.complete(await link.executor(tx), self.settings.schema, lease)
                has_started = True
                for event in lease.events:
                    await self.handle(tx, event)
                await _queue.check_unbroken(await link.executor(tx), mark)
                has_finished = True
            if not has_finished:  # psycopg's transaction block swallows psycopg.Rollback
                raise RuntimeError("the handler rolled its transaction back")
        except Exception as error:
            if not has_started and sqlstate(error) != "PB009" and _is_permanent(error):
                await _queue.record(link, self.settings.schema, Failure(lease.id, repr(error), _CONFLICT_DELAY))
                raise
            return self._failure_of(lease, error, has_started)
        return None

    def _failure_of(self, lease: Lease, error: Exception, has_started: bool) -> Failure:
        if isinstance(error, TryLater):
            return Failure(lease.id, str(error), error.delay)
        reason = f"{type(error).__name__}: {error}"
        if not has_started or is_conflict(error):
            return Failure(lease.id, reason, _CONFLICT_DELAY)
        message = "a handler of %s failed in a batch of %d that starts with event %s"
        _log.warning(message, self.settings.consumer, len(lease.events), lease.events[0].event_id, exc_info=error)
        return Failure(lease.id, reason, None)

    async def _wait(self, seconds: float, listener: Listener | None) -> None:
        deadline = time.monotonic() + seconds
        while not self.is_stopping() and (left := deadline - time.monotonic()) > 0:
            step = min(left, _STOP_CHECK_S)
            if listener is None:
                await self.sleep(step)
            elif await listener(step):
                return
