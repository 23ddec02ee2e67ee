"""Makes a scoped session of SQLAlchemy stand for the session of the running handler."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any, Self

from sqlalchemy import event
from sqlalchemy.engine import Connection
from sqlalchemy.orm import Session

from postbox import _unfinished
from postbox._beside import is_outside, is_write
from postbox._call_site import place
from postbox._database import Scope
from postbox._errors import PostboxError
from postbox._sqlalchemy_hooks import listen
from postbox._wire import resolved


def _sync(session: Any) -> Any:
    return getattr(session, "sync_session", session)


class _OwnSession:
    """A session that a handler commits itself. It is created at its first use."""

    def __init__(self, make_session: Callable[[], Any]) -> None:
        self._make_session = make_session
        self._session: Any = None
        self._place = ""
        self._has_written = False

    def get(self) -> Any:
        if self._session is None:
            self._session = self._make_session()
            self._place = place()
            event.listen(_sync(self._session), "after_begin", self._after_begin)
            event.listen(_sync(self._session), "after_transaction_end", self._after_end)
        return self._session

    def _after_begin(self, _session: Session, _transaction: object, connection: Connection) -> None:
        listen(connection, "before_cursor_execute", self._before_execute)

    def _before_execute(self, _connection: Connection, _cursor: object, sql: str, *_: object) -> None:
        self._has_written |= is_write(sql)

    def _after_end(self, _session: Session, transaction: Any) -> None:
        self._has_written &= transaction.parent is not None

    def check_committed(self) -> None:
        session = self._session
        is_pending = session and (session.new or session.deleted or any(map(session.is_modified, session.dirty)))
        if is_pending or self._has_written or (session and _unfinished.has_events(session)):
            raise PostboxError(
                f"the changes in the session at {self._place} are lost, because postbox commits only a handler's "
                "transaction; hint: call commit()"
            )

    @asynccontextmanager
    async def checked(self) -> AsyncIterator[Self]:
        try:
            yield self
            self.check_committed()
        finally:
            if self._session is not None:
                await resolved(self._session.close())


class Registry(Scope):
    """Stands in front of the application's registry, whose scope need not match a handler.

    Flask's scope, for example, is the application context. All slots inherit one, and a handler may push another.
    """

    def __init__(self, scoped: Any) -> None:
        self._inner = scoped.registry
        self._make_session = scoped.session_factory
        self._source: ContextVar[Callable[[], Any]] = ContextVar("postbox_session", default=lambda: None)

    @classmethod
    def of(cls, scoped: Any) -> Registry:
        registry = scoped.registry if isinstance(scoped.registry, cls) else cls(scoped)
        scoped.registry = registry
        return registry

    @asynccontextmanager
    async def in_transaction(self, source: Callable[[], Any]) -> AsyncIterator[Callable[[], None]]:
        async with _OwnSession(self._make_session).checked() as own:
            with self._source.set(lambda: own.get() if is_outside() else source()):
                yield own.check_committed

    @asynccontextmanager
    async def without_transaction(self, test: Any = None) -> AsyncIterator[None]:
        test = test() if callable(test) else test  # a scoped session
        is_joined = test is not None and test.in_transaction()
        make_session = await self._maker_in(test) if is_joined else self._make_session

        async with _OwnSession(make_session).checked() as own:
            with self._source.set(own.get):
                yield

    @asynccontextmanager
    async def handle_for(self, test: Any) -> AsyncIterator[Any]:
        if hasattr(test, "flush"):
            yield test
            return

        session = (await self._maker_in(test))()
        try:
            await resolved(session.connection())
            yield session
            await resolved(session.commit())
        finally:
            await resolved(session.close())

    async def _maker_in(self, test: Any) -> Callable[[], Any]:
        """Makes sessions whose commit only releases a savepoint in a test's transaction."""
        connection = test
        if hasattr(test, "flush"):
            await resolved(test.flush())
            connection = await resolved(test.connection())
        ours = getattr(connection, "sync_connection", connection)

        def make_session() -> Any:
            session = self._make_session(bind=connection, join_transaction_mode="create_savepoint")
            choose = _sync(session).get_bind

            def get_bind(*args: Any, **kwargs: Any) -> Any:  # Flask-SQLAlchemy ignores `bind`
                chosen = choose(*args, **kwargs)
                return ours if chosen is ours.engine else chosen

            _sync(session).get_bind = get_bind
            return session

        return make_session

    def _bound(self) -> Any:
        """A test can pass the scoped session itself."""
        tx = self._source.get()()
        return tx if isinstance(_sync(tx), Session) else None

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
