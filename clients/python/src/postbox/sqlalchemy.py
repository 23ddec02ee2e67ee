"""Sessions and connections of SQLAlchemy, for workers and middleware."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, overload

from sqlalchemy import event, util
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.pool import NullPool, QueuePool

from postbox import _versions
from postbox._database import AsyncDatabase, Database, Link
from postbox._drivers import PLACEHOLDERS, dialect_of
from postbox._errors import NotInTransaction, PostboxError
from postbox._executor import run_blocking
from postbox._guard import Guard, patched
from postbox._wire import DbApiWire, PsycopgWire, Wire, resolved

if TYPE_CHECKING:  # this part of SQLAlchemy needs greenlet
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker

__all__ = ["async_database", "database"]

_versions.require("sqlalchemy")

_Session = TypeVar("_Session", bound=Session)
_AsyncSession = TypeVar("_AsyncSession", bound="AsyncSession")


@overload
def database(source: Engine, /) -> Database[Connection]: ...
@overload
def database(source: sessionmaker[_Session], /) -> Database[_Session]: ...
def database(source: Any, /) -> Database[Any]:
    """With an engine, handlers get a `Connection`. With a `sessionmaker` that is bound to one, they get a session."""
    engine, make_session = _split(source, is_async=False)

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        with engine.connect() as connection:
            yield _Link(connection, connection, make_session)

    return Database(link)


@overload
def async_database(source: "AsyncEngine", /) -> "AsyncDatabase[AsyncConnection]": ...
@overload
def async_database(source: "async_sessionmaker[_AsyncSession]", /) -> AsyncDatabase[_AsyncSession]: ...
def async_database(source: Any, /) -> AsyncDatabase[Any]:
    """`database` for an `AsyncEngine` or an `async_sessionmaker`."""
    engine, make_session = _split(source, is_async=True)

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        async with engine.connect() as connection:
            yield _Link(connection, connection.sync_connection, make_session)

    return AsyncDatabase(link)


def _split(source: Any, is_async: bool) -> tuple[Any, Any]:
    engine, make_session = (source.kw.get("bind"), source) if hasattr(source, "kw") else (source, None)
    if not isinstance(getattr(engine, "sync_engine", None) if is_async else engine, Engine):
        kind = "an AsyncEngine" if is_async else "an Engine"
        raise TypeError(f"expected {kind} or a session maker that is bound to one, found {type(engine).__name__}")
    return engine, make_session


def _refuse_commit(guard: Guard) -> NoReturn:
    guard.close()
    raise PostboxError("a handler must not commit; hint: return to commit, and call flush() to write earlier")


@contextmanager
def _guarded(tx: Any, guard: Guard) -> Iterator[Any]:
    current = tx() if callable(tx) else tx  # a scoped session
    target = getattr(current, "sync_session", None) or getattr(current, "sync_connection", current)
    methods: dict[str, object] = {"commit": lambda: _refuse_commit(guard)}
    if isinstance(target, Session):
        methods["connection"] = partial(_connection_of, target.connection)

    with patched(target, **methods):
        yield tx


def _connection_of(
    connection: Callable[..., Connection], bind_arguments: Any = None, execution_options: Any = None
) -> Connection:
    """SQLAlchemy would ignore another isolation level, and only warn."""
    level = (execution_options or {}).get("isolation_level")
    if level and level.replace("_", " ").upper() != connection(bind_arguments).get_isolation_level():
        raise PostboxError(f"the transaction cannot change to {level}; hint: set isolation_level on the engine")
    return connection(bind_arguments, execution_options)


def _wire_of(connection: Connection) -> Wire:
    pooled = connection.connection
    if hasattr(pooled.driver_connection, "pgconn"):
        return PsycopgWire(pooled.driver_connection)

    dialect = connection.dialect
    wire = partial(DbApiWire, pooled.dbapi_connection, dialect_of(dialect.name), PLACEHOLDERS[dialect.paramstyle])
    return wire(util.greenlet_spawn) if dialect.is_async else wire()


class _Link(Link[Any]):
    """Runs at most one transaction, because its `Connection` is the handle or stands behind it."""

    def __init__(self, connection: Any, sync_connection: Connection, make_session: Any) -> None:
        super().__init__(sync_connection.connection.driver_connection, _wire_of(sync_connection))
        self._connection = connection
        self._sync_connection = sync_connection
        self._make_session = make_session
        self._session: Any = None
        # The probe's result just before SQLAlchemy rolled back, as it does after a failed flush.
        self._was_intact: bool | None = None
        self.is_async = connection is not sync_connection

        pool = sync_connection.engine.pool
        self.is_kept = isinstance(pool, NullPool)
        if isinstance(pool, QueuePool) and pool._max_overflow >= 0:
            self.pool_size = pool.size() + pool._max_overflow

    async def _enter(self, manager: Any) -> Any:
        return await self._block.enter_async_context(manager) if self.is_async else self._block.enter_context(manager)

    async def _begin(self) -> Any:
        self.is_kept = False
        self._guard_connection()

        tx = self._connection
        if self._make_session is not None:
            tx = self._session = await self._enter(self._make_session(bind=self._connection))

        await self._enter(tx.begin())
        if self._session is not None:
            await self._join_session()

        await self.executor(tx)  # refuses AUTOCOMMIT
        return self._block.enter_context(_guarded(tx, self.guard))

    async def _join_session(self) -> None:
        """A session whose `get_bind` returns the engine would otherwise open a second connection."""
        ours = await resolved(self._session.connection(bind_arguments={"bind": self._sync_connection}))

        if await resolved(self._session.connection()) is not ours:
            raise PostboxError("the session uses another engine; hint: bind its maker to the one that get_bind returns")

    def _guard_connection(self) -> None:
        unguarded = self._sync_connection._execute_context

        def execute(*args: Any, **kwargs: Any) -> Any:
            with self.guard.statement():
                return unguarded(*args, **kwargs)

        # A connection has no event for the end of a failed statement.
        vars(self._sync_connection)["_execute_context"] = execute
        event.listen(self._sync_connection, "commit", self._before_commit)

    @contextmanager
    def around_handler(self) -> Iterator[None]:
        event.listen(self._sync_connection, "rollback", self._before_rollback)
        yield

    def _before_commit(self, _connection: Connection) -> None:
        if not self.guard.is_bypassed:
            self.is_broken = True  # SQLAlchemy does not roll back after a commit that fails here
            _refuse_commit(self.guard)

    def _before_rollback(self, _connection: Connection) -> None:
        """Kills the handle, so that nothing can commit after this rollback."""
        if self.guard.is_bypassed:
            return

        try:
            with self.guard.statement(), suppress(Exception):  # the rollback reports a broken connection
                probe = super().is_intact()
                self._was_intact = util.await_only(probe) if self.is_async else run_blocking(probe)
        finally:
            self.is_broken |= self._was_intact is None
            self.guard.close()

    async def flush(self) -> None:
        await super().flush()

        if not self._sync_connection.in_transaction() or self.is_returned():
            raise NotInTransaction("the handler has ended its transaction; hint: raise an error to roll back")
        if self._session is not None:
            await resolved(self._session.flush())

    async def is_intact(self) -> bool:
        if self._was_intact is not None:
            return self._was_intact
        return await super().is_intact()

    async def commit(self) -> None:
        if not self._sync_connection.in_transaction():  # the block would end without an error
            raise NotInTransaction("work that the handler left running has ended the transaction")
        await super().commit()

    def is_returned(self) -> bool:
        return self._sync_connection.closed or self._sync_connection.invalidated

    async def discard(self) -> None:
        await resolved(self._connection.invalidate())
        await self.roll_back()
