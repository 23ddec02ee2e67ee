"""Notices a handler's writes that do not go through its transaction."""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from typing import Any

from postbox._call_site import place
from postbox._guard import Guard

_NOT_CODE = re.compile(r"""--[^\n]*|/\*.*?\*/|'[^']*'|"[^"]*"|`[^`]*`|(\$(?:[A-Za-z_]\w*)?\$).*?\1""", re.DOTALL)
_WRITE = re.compile(r"(?:^|[;()])\s*(?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE)\s+(?!\s|\()", re.IGNORECASE)

HINT = "hint: write through the handler's own transaction, or in `with postbox.outside_transaction():`"


class Watch:
    """The running handler of one transaction. The handler runs in this object's `with` block."""

    def __init__(self, tx: Any, driver: Any, guard: Guard) -> None:
        self.tx = tx
        self.driver = driver
        self.guard = guard
        # What to check when the handler has ended, by the object that it concerns.
        self.checks: dict[object, Callable[[], None]] = {}

    def __enter__(self) -> None:
        if "sqlalchemy.orm" in sys.modules:  # the handlers of any adapter can use it
            _install_sqlalchemy_hooks()

        self._token = _watch.set(self)

    def __exit__(self, *_: object) -> None:
        _watch.reset(self._token)
        for check in list(self.checks.values()):
            check()

    def owns(self, driver: Any) -> bool:
        return driver is self.driver or _session_of(driver) == _session_of(self.driver)

    def report(self) -> None:
        self.guard.reject(f"a handler writes beside its transaction at {place()}, and a retry repeats that; {HINT}")


_watch: ContextVar[Watch | None] = ContextVar("postbox_watch", default=None)
_is_outside: ContextVar[bool] = ContextVar("postbox_is_outside", default=False)


@contextmanager
def outside_transaction() -> Iterator[None]:
    """Allows a handler to write through another connection or session. Such writes stay if it fails, and can repeat.

        with postbox.outside_transaction(), engine.begin() as other:
            other.execute(insert(attempts).values(event_id=event.event_id))

    It also works in async code. In the block, the worker's scoped session is a new one, which you commit.
    """
    with _is_outside.set(True):
        yield


def is_outside() -> bool:
    return _is_outside.get()


def current() -> Watch | None:
    watch = _watch.get()
    return None if watch is None or watch.guard.is_closed or is_outside() else watch


@cache
def _install_sqlalchemy_hooks() -> None:
    import_module("postbox._sqlalchemy_hooks")


def is_write(sql: str) -> bool:
    code = _NOT_CODE.sub(lambda match: " " if match[0].startswith(("--", "/*")) else " _ ", sql)
    return _WRITE.search(code) is not None


def _session_of(driver: Any) -> object:
    """Equal for a connection and for the handles and proxies around it."""
    if hasattr(driver, "get_server_pid"):  # asyncpg
        return driver.get_server_pid()
    if hasattr(driver, "thread_id"):  # MySQL's drivers
        return driver.thread_id()
    return getattr(driver, "pgconn", driver)
