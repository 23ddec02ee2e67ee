"""Lends connections to the parts of a worker, and puts a deadline on every use."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar

from postbox._borrowed import Borrowed
from postbox._database import AsyncDatabase, Database, Link
from postbox._worker.runner import Step, TaskRunner, ThreadRunner

T = TypeVar("T")

# After waiting this long for a connection, the worker releases those that it keeps. They may be of an unknown pool.
_KEEP_WHILE_WAITING_S = 1.0


class Line:
    """A connection with the thread or task that uses it. Django's connections belong to their thread."""

    def __init__(self, database: Database[Any] | AsyncDatabase[Any], timeout_s: float) -> None:
        self.borrowed = Borrowed(database)
        self.runner: TaskRunner | ThreadRunner = TaskRunner() if isinstance(database, AsyncDatabase) else ThreadRunner()
        self.is_spent = False
        self._timeout_s = timeout_s

    @property
    def link(self) -> Link[Any]:
        return self.borrowed.link

    async def call(self, step: Step[T], timeout_s: float | None = None) -> T:
        timeout_s = timeout_s or self._timeout_s
        result = self.runner.start(step)
        await asyncio.wait([result], timeout=timeout_s)

        if not result.done() or result.cancelled():
            self.sever()
            raise TimeoutError(f"the database did not answer within {timeout_s:g} s")
        return result.result()

    def sever(self) -> None:
        self.is_spent = True
        self.borrowed.sever()

    def abandon_handler(self) -> None:
        """Cancels the handler, and moves the remaining steps out of its way."""
        self.link.revoke()
        self.is_spent = True
        self.runner.abandon()
        self.runner = type(self.runner)()


class Lines:
    def __init__(self, database: Database[Any] | AsyncDatabase[Any], timeout_s: float) -> None:
        self._database = database
        self._timeout_s = timeout_s
        self._idle: list[Line] = []
        self._closing: set[asyncio.Future[None]] = set()
        self.waiting = 0
        self.lent = 0

    @asynccontextmanager
    async def borrow(self) -> AsyncIterator[Line]:
        """An error in the block closes the connection."""
        line = self._idle.pop() if self._idle else Line(self._database, self._timeout_s)
        is_sound = False
        try:
            if not line.borrowed.is_open:
                await self._open(line)

            self.lent += 1
            try:
                yield line
            finally:
                self.lent -= 1

            is_sound = await self._give_back(line)
        finally:
            if is_sound:
                self._idle.append(line)
            else:
                line.sever()
                self._close(line)

    async def _open(self, line: Line) -> None:
        deadline = time.monotonic() + self._timeout_s
        opening = line.runner.start(line.borrowed.open())

        self.waiting += 1
        try:
            while (left_s := deadline - time.monotonic()) > 0 and not opening.cancelled():
                await asyncio.wait([opening], timeout=min(left_s, _KEEP_WHILE_WAITING_S))
                if opening.done() and not opening.cancelled():
                    return opening.result()
                self.release_idle()
        finally:
            self.waiting -= 1
        raise TimeoutError(f"no connection was available within {self._timeout_s:g} s")

    async def _give_back(self, line: Line) -> bool:
        if line.is_spent or line.link.is_broken:
            return False

        if not line.link.is_kept:
            with suppress(TimeoutError):  # the pool's reset went silent, which changes no outcome
                await line.call(line.borrowed.close())
        return not line.is_spent

    def _close(self, line: Line) -> None:
        closing = line.runner.finish(line.borrowed.close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    def release_idle(self) -> None:
        while self._idle:
            self._close(self._idle.pop())

    async def close(self, timeout_s: float) -> None:
        self.release_idle()
        if self._closing:
            await asyncio.wait(self._closing, timeout=timeout_s)
