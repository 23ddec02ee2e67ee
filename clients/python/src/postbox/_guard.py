"""Ends a handler's access to its transaction. Each adapter passes its handle's statements through a `Guard`."""

import inspect
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import cache, partial
from typing import Any, NoReturn

from postbox._call_site import place
from postbox._errors import NotInTransaction, PostboxError
from postbox._sqlstate import is_rolled_back

_bypassed: ContextVar[Guard | None] = ContextVar("postbox_bypassed", default=None)


class Guard:
    def __init__(self, has_transaction: bool = False) -> None:
        self._has_transaction = has_transaction
        # The error with which MySQL has rolled the transaction back. It fails the handler even if that hides it.
        self.rolled_back_by: Exception | None = None
        # The first refusal, which fails the handler even if it swallows the error.
        self.refusal: PostboxError | None = None
        # Whether the handle works again after its transaction, so that a failure must close the connection.
        self.is_exposed = False
        self._lock = threading.RLock()
        self.is_closed = False
        self._statements = 0
        # Once this is true, the guard closes by itself.
        self.closes_if: Callable[[], bool] | None = None

    @property
    def is_busy(self) -> bool:
        return self._statements > 0

    @property
    def is_bypassed(self) -> bool:
        return _bypassed.get() is self

    def close(self) -> None:
        with self._lock:
            self.is_closed = True

    def check(self) -> None:
        if not self.is_closed and self.closes_if and self.closes_if():
            self.is_closed = True

        if self.is_closed and not self.is_bypassed:
            raise NotInTransaction(
                "the handler's transaction is over; hint: finish all work before the handler returns, and do not "
                "commit or roll back"
            )
        if self.rolled_back_by is not None and not self.is_bypassed:
            raise self.rolled_back_by

    def admit(self) -> None:
        """`check` for the application's statements, whose error a forgotten task or thread would hide."""
        try:
            self.check()
        except NotInTransaction as error:
            if self.refusal is None:
                self.refusal = error
                logging.getLogger("postbox").warning("the statement at %s is refused: %s", place(), error)
            raise

    def reject(self, message: str) -> NoReturn:
        error = PostboxError(message)
        self.refusal = self.refusal or error
        raise error

    def raise_refusal(self) -> None:
        if self.refusal:
            raise self.refusal

    def __enter__(self) -> None:
        """Each of the application's statements runs in the guard's `with` block."""
        with self._lock:
            self.admit()
            self._statements += 1

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        try:
            if self._has_transaction and isinstance(error, Exception) and is_rolled_back(error):
                self.rolled_back_by = error
        finally:
            with self._lock:
                self._statements -= 1

    def bypassed(self) -> AbstractContextManager[object]:
        """Admits the library's own statements, but not those of threads and tasks that the handler has left."""
        return _bypassed.set(self)


def refuse(*_: object, **__: object) -> NoReturn:
    raise PostboxError("a handler must not end its transaction; hint: return to commit, or raise to roll back")


def guarded(
    connection: Any, guard: Guard, sender: str, refused: tuple[str, ...], is_async: bool
) -> AbstractContextManager[Any]:
    """The handle of a connection whose cursors send everything through its method `sender`."""
    send = send_async if is_async else send_blocking

    is_proxy = type(connection) is not connection.__class__ or not hasattr(type(connection), sender)
    if is_proxy:
        return _guarded_in_place(connection, guard, sender, send, refused)
    return _Twin(connection, guard, _twin_class(connection.__class__, sender, send, refused))


@contextmanager
def _guarded_in_place(
    proxy: Any, guard: Guard, sender: str, send: Callable[..., Any], refused: tuple[str, ...]
) -> Iterator[Any]:
    """A twin would bypass the tracer's or the pool's proxy, so the connection itself is guarded for a time."""
    guard.is_exposed = True
    inner = inspect.unwrap(proxy)  # the proxy's own methods call those that are replaced here

    methods = {name: partial(_only_bypassed, guard, getattr(inner, name)) for name in refused}
    with patched(inner, **methods, **{sender: partial(send, guard, getattr(inner, sender))}):
        yield proxy


class _Twin:
    """Lends a second object with the connection's class and state. Its cursors refer to it, and so pass the guard."""

    def __init__(self, connection: Any, guard: Guard, twin_class: type) -> None:
        self._guard = guard
        self._twin: Any = object.__new__(twin_class)
        object.__setattr__(self._twin, "__dict__", connection.__dict__)
        object.__setattr__(self._twin, "_guard", guard)

    def __enter__(self) -> Any:
        return self._twin

    def __exit__(self, *_: object) -> None:
        if self._guard.is_exposed:
            self._twin._guard = Guard()


def send_blocking(guard: Guard, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with guard:
        return method(*args, **kwargs)


async def send_async(guard: Guard, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with guard:
        return await method(*args, **kwargs)


def _only_bypassed(guard: Guard, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return method(*args, **kwargs) if guard.is_bypassed else refuse()


@cache
def _twin_class(cls: Any, sender: str, send: Callable[..., Any], refused: tuple[str, ...]) -> type:
    def send_guarded(twin: Any, /, *args: Any, **kwargs: Any) -> Any:
        return send(twin._guard, getattr(cls, sender), twin, *args, **kwargs)

    def assign(twin: Any, name: str, value: object) -> None:
        if callable(value) and callable(getattr(cls, name, None)):
            twin._guard.is_exposed = True  # a wrapper around a method stays on the connection, and calls this twin
        cls.__setattr__(twin, name, value)

    # A slot is not shared, and dropping a twin must not close the connection.
    members = {"__slots__": ("_guard",), "__del__": lambda _: None, "__setattr__": assign, sender: send_guarded}
    return type(cls.__name__, (cls,), {**members, **dict.fromkeys(refused, refuse)})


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
