"""Knows the transactions in which a handler applies a repeat, which is an event that a rebuild delivers again.

Publishing in such a transaction stores nothing. PostgreSQL sees to that by itself, so only MySQL's statements ask here.
The answer depends on the connection and not on a context variable, because a handler may lend its transaction to a
thread, or publish in another transaction.
"""

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from postbox._guard import Guard


@dataclass(frozen=True, eq=False)
class _Repeat:
    tx: object
    driver: object
    guard: Guard

    def owns(self, driver: object) -> bool:
        """Compares objects, because two servers can give their connections the same id."""
        is_same = driver is self.tx or driver is self.driver

        # After a rollback, the connection may be back in its pool while the handler still runs.
        return is_same and not self.guard.is_closed


_running: set[_Repeat] = set()


@contextmanager
def repeating(tx: Any, driver: Any, guard: Guard) -> Iterator[None]:
    repeat = _Repeat(_without_proxies(tx), _without_proxies(driver), guard)
    _running.add(repeat)
    try:
        yield
    finally:
        _running.remove(repeat)


def is_repeating(driver: Any) -> bool:
    return any(repeat.owns(_without_proxies(driver)) for repeat in _running.copy())


def _without_proxies(connection: Any) -> object:
    """A tracer may wrap one connection in several proxies."""
    return inspect.unwrap(connection)
