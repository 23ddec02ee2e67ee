"""Makes a scoped session of SQLAlchemy stand for the session of the running handler."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from sqlalchemy.orm import Session

from postbox._beside import is_outside
from postbox._context import holding


class Registry:
    """Stands in front of the application's registry, whose scope need not match a handler.

    Flask's scope, for example, is the application context. All slots inherit one, and a handler may push another.
    """

    def __init__(self, inner: Any) -> None:
        self._inner = inner
        self._source: ContextVar[Callable[[], Any]] = ContextVar("postbox_session", default=lambda: None)

    @classmethod
    def of(cls, scoped: Any) -> "Registry":
        registry = scoped.registry if isinstance(scoped.registry, cls) else cls(scoped.registry)
        scoped.registry = registry
        return registry

    @contextmanager
    def binding(self, source: Callable[[], Any]) -> Iterator[None]:
        with holding(self._source, source):
            yield

    def _bound(self) -> Any:
        """A test can pass the scoped session itself, or a connection."""
        tx = self._source.get()()
        return tx if isinstance(getattr(tx, "sync_session", tx), Session) and not is_outside() else None

    def __call__(self) -> Any:
        return self._bound() or self._inner()

    def has(self) -> bool:
        """`remove()`, as in Flask's teardown, must not close the handler's session."""
        return not self._bound() and self._inner.has()

    def clear(self) -> None:
        if not self._bound():
            self._inner.clear()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)
