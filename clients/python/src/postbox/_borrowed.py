"""A connection from the time that it is borrowed until it is given back or closed."""

import socket
import threading
from collections.abc import Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

from postbox._database import AsyncDatabase, Database, Link
from postbox._stepping import before_cancellation
from postbox._transaction import package_of
from postbox._versions import private


class Borrowed:
    link: Link[Any]
    # A pooled connection is borrowed for each event, for which an exit stack is too slow.
    _loan: AbstractAsyncContextManager[Link[Any]]

    def __init__(self, database: Database[Any] | AsyncDatabase[Any]) -> None:
        self._database = database
        self._lock = threading.Lock()
        self.is_open = False
        # A duplicate, because the driver may close its own descriptor, whose number the system then reuses.
        self.descriptor: int | None = None

    async def open(self) -> None:
        self._loan = self._database._connect()
        self.link = await self._loan.__aenter__()
        self.is_open = True

        original = _descriptor_of(self.link.driver)
        self.descriptor = None if original is None else socket.dup(original)

    def sever(self) -> None:
        """Shuts the socket down, which fails a running statement in any driver, also on another thread."""
        with self._lock:
            if not self.is_open:
                return

            self.link.is_broken = True
            if self.link.is_returned():
                return

            if hasattr(self.link.driver, "terminate"):  # asyncpg
                self.link.driver.terminate()
            elif self.descriptor is not None:
                with suppress(OSError), socket.socket(fileno=socket.dup(self.descriptor)) as duplicate:
                    duplicate.shutdown(socket.SHUT_RDWR)

    async def committing[T](self, commit: Coroutine[Any, Any, T]) -> T:
        """If the task is cancelled, closes the connection, so that the driver sends no cancel request.

        PostgreSQL would answer that request by making a commit visible that still waits for its synchronous standby.
        """
        return await (before_cancellation(self._disconnect, commit) if self.link.is_async else commit)

    def _disconnect(self) -> None:
        self.sever()
        if hasattr(self.link.driver, "pgconn") and not self.link.is_returned():  # psycopg does not notice `sever` yet
            self.link.driver.pgconn.finish()

    async def close(self) -> None:
        """Gives the connection back. Errors are ignored, because the transaction's outcome is settled."""
        if not self.is_open:
            return

        try:
            if self.link.is_broken:
                await self._discard()
        finally:
            await self._release()

    async def _discard(self) -> None:
        self.link.revoke()
        self.sever()

        await self.link.until_quiet()  # a driver in C must not be closed under another thread
        with suppress(Exception), self.link.guard.bypassed():
            await self.link.discard()

    async def _release(self) -> None:
        try:
            with suppress(Exception), self.link.guard.bypassed():
                await self._loan.__aexit__(None, None, None)
        finally:
            with self._lock:
                self.is_open = False
                if self.descriptor is not None:
                    socket.close(self.descriptor)
                    self.descriptor = None


def _descriptor_of(driver: Any) -> int | None:
    """Without one, a worker still leaves a silent connection behind, but cannot end the statement's thread."""
    if hasattr(driver, "fileno"):  # psycopg and psycopg2
        return int(driver.fileno())

    found = private("pymysql", driver, "_sock") if package_of(driver) == "pymysql" else getattr(driver, "_sock", None)
    return None if found is None else found.fileno()
