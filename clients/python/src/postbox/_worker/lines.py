"""Lends connections to the parts of a worker, and puts a deadline on every use."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from math import inf
from typing import Any
from weakref import WeakValueDictionary

from postbox._borrowed import Borrowed
from postbox._database import AsyncDatabase, Database, Link
from postbox._worker.failure import is_fatal
from postbox._worker.runner import Step, TaskRunner, ThreadRunner
from postbox._worker.settings import OUTAGE_PAUSE_MAX_S, PAUSE_MIN_S, Settings
from postbox._worker.turns import Turns, turns_of

# After waiting this long for a connection, the worker releases those that it keeps. They may be of an unknown pool.
_KEEP_WHILE_WAITING_S = 1.0
# For this long after the server has refused a connection, the worker runs only the handlers that its others can serve.
_LIMITED_S = 5.0
# A pool that has a free connection lends it within this time. A slot that made room earlier would have to borrow anew
# itself, and so would end the next slot.
_OPEN_PATIENCE_S = 0.05


class Line:
    """The thread or task of a slot or of the dispatcher, with the connection that it has borrowed or keeps."""

    def __init__(self, database: Database[Any] | AsyncDatabase[Any], timeout_s: float) -> None:
        self.borrowed = Borrowed(database)
        self.runner: TaskRunner | ThreadRunner = TaskRunner() if isinstance(database, AsyncDatabase) else ThreadRunner()
        self.lock = asyncio.Lock()
        self.is_spent = False
        self._timeout_s = timeout_s

    @property
    def link(self) -> Link[Any]:
        return self.borrowed.link

    async def call[T](self, step: Step[T], timeout_s: float | None = None) -> T:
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
        if self.lock.locked():
            self.link.revoke()
            self.is_spent = True
        self.runner.abandon()


class Lines:
    def __init__(self, database: Database[Any] | AsyncDatabase[Any], settings: Settings, needs_turns: bool) -> None:
        """`needs_turns` says whether any of the worker's handlers has a transaction."""
        self._database = database
        self._timeout_s = settings.statement_timeout_s
        self._concurrency = settings.concurrency
        self._fits_pool = settings.fits_pool
        self._needs_turns = needs_turns
        self._all: list[Line] = []
        # The lines that no slot uses at present.
        self._free_lines: list[Line] = []
        self._closing: set[asyncio.Future[None]] = set()
        # By the driver's id, because an application's function may return the same connection each time.
        self._drivers: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()
        # Whether a connection was slow to come, so that the lines share those that they keep.
        self._is_scarce = False
        self._has_warned = False
        self._refused_at = -inf
        # The most connections that the worker has had at once since the server began to refuse further ones.
        self._connections_max = 0
        self.turns: Turns | None = None
        # For each line that waits for a connection, the time from which the running slots must make room for it.
        self._waiting: list[float] = []
        self.lent = 0
        self.dispatcher = self._new_line()
        # Stores the failures of all handlers without a transaction.
        self.recorder = self._new_line()

    @property
    def concurrency(self) -> int:
        """The number of slots. A consumer's default shrinks to its share of the pool."""
        concurrency = self._concurrency
        if self._fits_pool and self._needs_turns and self.turns:
            concurrency = min(concurrency, self.turns.share)
        if self._needs_turns and self._is_limited:  # one connection is left for the heartbeats
            concurrency = min(concurrency, max(self._connections_max - 1, 1))
        return concurrency

    @property
    def is_contended(self) -> bool:
        """Whether another line needs a connection, so that the dispatcher should not keep its own to listen."""
        return bool(self._waiting) or self._lacks_turns

    def must_make_room(self, now: float) -> bool:
        """Whether a slot must give up its connection and its turn after its present lease. Safe in any thread."""
        return self._lacks_turns or min(self._waiting.copy(), default=inf) <= now

    @property
    def _lacks_turns(self) -> bool:
        turns = self.turns
        return turns is not None and turns.is_contended

    @property
    def _is_limited(self) -> bool:
        return time.monotonic() - self._refused_at < _LIMITED_S

    @property
    def _connections(self) -> int:
        return sum(line.borrowed.is_open for line in self._all)

    def _new_line(self) -> Line:
        self._all.append(Line(self._database, self._timeout_s))
        return self._all[-1]

    @contextmanager
    def reserve(self, has_transaction: bool) -> Iterator[Line]:
        """Gives a slot a free line. Only a slot that runs transactions prefers a line that has kept its connection."""
        free = self._free_lines
        if not free:
            free.append(self._new_line())

        line = next((line for line in reversed(free) if line.borrowed.is_open == has_transaction), free[-1])
        free.remove(line)

        # Django would give the handler that connection, and a small pool needs it back.
        must_release = self._database._is_thread_local or self._is_scarce or self._is_limited
        if must_release and line.borrowed.is_open and not has_transaction:
            self._close(line)

        try:
            yield line
        finally:
            free.append(line)

    @asynccontextmanager
    async def turn(self, *unless: asyncio.Future[None]) -> AsyncIterator[bool]:
        """Waits until the pool can spare a connection. Yields false if one of the futures has resolved first."""
        if self.turns is None:
            yield True
            return

        with self.turns.ticket() as ticket:
            self._check_size(self.turns)
            if not ticket.done():
                await asyncio.wait([asyncio.wrap_future(ticket), *unless], return_when=asyncio.FIRST_COMPLETED)
            yield ticket.done()

    def _check_size(self, turns: Turns) -> None:
        if turns.demand >= turns.pool.size and not self._has_warned and not self._fits_pool:
            self._has_warned = True
            logging.getLogger("postbox").warning(
                "handlers or heartbeats wait for a pool of %d; hint: allow at least %d connections, and one more than "
                "the concurrency of all its workers",
                turns.pool.size,
                max(turns.demand, self._concurrency) + 1,
            )

    @property
    def _has_one_connection(self) -> bool:
        """Even a short call then needs a turn, because SQLAlchemy's StaticPool would lend that connection twice."""
        return self.turns is not None and self.turns.pool.size == 1

    @asynccontextmanager
    async def borrow(self, line: Line, has_turn: bool = False) -> AsyncIterator[Line]:
        """Gives the line a connection. An error in the block closes it."""
        async with line.lock, AsyncExitStack() as stack:
            if self._has_one_connection and not has_turn:
                await stack.enter_async_context(self.turn())
                has_turn = True

            is_sound = False
            try:
                await self._connect(line)

                # The worker's first connection has only now revealed its pool.
                if not has_turn and self.turns and self.turns.pool.lends_twice:
                    await stack.enter_async_context(self.turn())

                if line.link.is_kept:
                    with self._as_waiting():
                        await stack.enter_async_context(self._drivers.setdefault(id(line.link.driver), asyncio.Lock()))

                self.lent += 1
                try:
                    yield line
                finally:
                    self.lent -= 1

                is_sound = await self._give_back(line)
            finally:
                if not is_sound:
                    await self._discard(line)

    @contextmanager
    def _as_waiting(self, patience_s: float = 0) -> Iterator[None]:
        urgent_at = time.monotonic() + patience_s
        self._waiting.append(urgent_at)
        try:
            yield
        finally:
            self._waiting.remove(urgent_at)

    async def _connect(self, line: Line) -> None:
        may_share = self._is_scarce and not self._database._is_thread_local
        if may_share and not line.borrowed.is_open and (idle := self._idle()):
            await self._hand_over(idle[0], line)

        if not line.borrowed.is_open:
            await self._open_or_share(line)
        self._join(turns_of(line.link.pool) if line.link.pool else None)

    async def _open_or_share(self, line: Line) -> None:
        """If the server refuses a further connection, waits for one of those that the worker has."""
        deadline = time.monotonic() + self._timeout_s
        pause_s = PAUSE_MIN_S

        while not line.borrowed.is_open:
            try:
                await self._open(line)
            except Exception as error:
                is_refusal = not isinstance(error, TimeoutError) and not is_fatal(error)
                if not is_refusal or not self._connections or time.monotonic() >= deadline:
                    raise

                self._note_refusal(error)
                await self._wait_for_spare(line, pause_s)
                pause_s = min(pause_s * 2, OUTAGE_PAUSE_MAX_S)

        if self._is_limited:
            self._connections_max = max(self._connections_max, self._connections)

    def _note_refusal(self, error: Exception) -> None:
        if self._refused_at == -inf:
            message = "a further connection is unavailable, so the worker shares those that it has: %r"
            logging.getLogger("postbox").warning(message, error)

        self._connections_max = max(self._connections_max if self._is_limited else 0, self._connections)
        self._refused_at = time.monotonic()

    async def _wait_for_spare(self, line: Line, limit_s: float) -> None:
        """The dispatcher keeps its connection for the heartbeats, unless the worker has no other."""
        deadline = time.monotonic() + limit_s

        with self._as_waiting():
            while time.monotonic() < deadline:
                spare = [other for other in self._idle() if other is not self.dispatcher or self._connections == 1]
                if spare:
                    return await self._hand_over(spare[0], line)
                await asyncio.sleep(PAUSE_MIN_S)

    async def _hand_over(self, idle: Line, line: Line) -> None:
        """Django's connection belongs to its thread, so it can only be closed to make room for another."""
        if self._database._is_thread_local:
            await asyncio.wait([self._close(idle)], timeout=self._timeout_s)
        else:
            line.borrowed = idle.borrowed
            idle.borrowed = Borrowed(self._database)

    def _join(self, turns: Turns | None) -> None:
        if self.turns and self.turns is not turns:
            self.turns.workers.discard(self)
        if turns and self._needs_turns:
            turns.workers.add(self)

        self.turns = turns

    async def _open(self, line: Line) -> None:
        deadline = time.monotonic() + self._timeout_s
        opening = line.runner.start(line.borrowed.open())

        with self._as_waiting(_OPEN_PATIENCE_S):
            while (left_s := deadline - time.monotonic()) > 0 and not opening.cancelled():
                await asyncio.wait([opening], timeout=min(left_s, _KEEP_WHILE_WAITING_S))
                if opening.done() and not opening.cancelled():
                    return opening.result()

                self._is_scarce = True
                self.release_idle()
        raise TimeoutError(f"no connection was available within {self._timeout_s:g} s")

    async def _give_back(self, line: Line) -> bool:
        if line.is_spent or line.link.is_broken:
            return False

        if line.borrowed.is_open and not line.link.is_kept:
            with suppress(TimeoutError):  # the pool's reset went silent, which changes no outcome
                await line.call(line.borrowed.close())
        return not line.is_spent

    async def _discard(self, line: Line) -> None:
        line.sever()
        closing = self._close(line)

        task = asyncio.current_task()
        if self._has_one_connection and task and not task.cancelling():
            await asyncio.wait([closing], timeout=self._timeout_s)

    def _close(self, line: Line) -> asyncio.Future[None]:
        closing = line.runner.finish(line.borrowed.close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

        line.borrowed = Borrowed(self._database)
        line.is_spent = False
        return closing

    def _idle(self) -> list[Line]:
        lines = [self.dispatcher, self.recorder, *self._free_lines]
        return [line for line in lines if line.borrowed.is_open and not line.lock.locked()]

    def release_idle(self) -> None:
        for line in self._idle():
            self._close(line)

    async def close(self, timeout_s: float) -> None:
        self._join(None)

        for line in self._all:
            if line.borrowed.is_open:
                self._close(line)
            line.runner.abandon()

        if self._closing:
            await asyncio.wait(self._closing, timeout=timeout_s)
