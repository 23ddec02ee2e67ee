"""Ends a handler's access to its transaction. Each adapter passes its handle's statements through a `Guard`."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, NoReturn

from postbox._errors import NotInTransaction, PostboxError

_bypassed: ContextVar["Guard | None"] = ContextVar("postbox_bypassed", default=None)


class Guard:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_closed = False
        self._statements = 0
        # Once this is true, the guard closes by itself.
        self.closes_if: Callable[[], bool] = lambda: False

    @property
    def is_busy(self) -> bool:
        return self._statements > 0

    @property
    def is_bypassed(self) -> bool:
        return _bypassed.get() is self

    def close(self) -> None:
        with self._lock:
            self._is_closed = True

    def check(self) -> None:
        if not self._is_closed and self.closes_if():
            self._is_closed = True

        if self._is_closed and not self.is_bypassed:
            raise NotInTransaction(
                "the handler's transaction is over; hint: finish all work before the handler returns, and do not "
                "commit or roll back"
            )

    @contextmanager
    def statement(self) -> Iterator[None]:
        with self._lock:
            self.check()
            self._statements += 1

        try:
            yield
        finally:
            with self._lock:
                self._statements -= 1

    @contextmanager
    def bypassed(self) -> Iterator[None]:
        """Admits the library's own statements, but not those of threads and tasks that the handler has left."""
        token = _bypassed.set(self)
        try:
            yield
        finally:
            _bypassed.reset(token)


def refuse(*_: object, **__: object) -> NoReturn:
    raise PostboxError("a handler must not end its transaction; hint: return to commit, or raise to roll back")


def twin(connection: Any, overrides: type, guard: Guard) -> Any:
    """A second object with the connection's class and state. Its cursors refer to it, and so pass the guard too."""
    handle: Any = object.__new__(_twin_class(connection.__class__, overrides))
    handle.__dict__ = connection.__dict__
    handle._guard = guard
    return handle


@cache
def _twin_class(cls: type, overrides: type) -> type:
    # A slot is not shared, and dropping a twin must not close the connection.
    return type(cls.__name__, (overrides, cls), {"__slots__": ("_guard",), "__del__": lambda _: None})


@contextmanager
def patched(target: object, **methods: object) -> Iterator[None]:
    """Replaces methods of one object."""
    attributes = vars(target)
    previous = {name: attributes[name] for name in methods if name in attributes}
    attributes.update(methods)

    try:
        yield
    finally:
        for name in methods:
            del attributes[name]
        attributes.update(previous)
