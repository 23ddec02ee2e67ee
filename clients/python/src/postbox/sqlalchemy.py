"""Sessions and connections of SQLAlchemy, for workers and middleware."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, NoReturn, overload

from sqlalchemy import util
from sqlalchemy.engine import Connection, Engine
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.pool import AssertionPool, NullPool, QueuePool, StaticPool

from postbox import _versions
from postbox._call_site import place
from postbox._database import AsyncDatabase, Database, Link, Pool
from postbox._drivers import PLACEHOLDERS, dialect_of
from postbox._errors import NotInTransaction, PostboxError
from postbox._executor import run_blocking
from postbox._guard import Guard, patched, send_blocking
from postbox._scoped import Registry
from postbox._sqlalchemy_hooks import listen
from postbox._wire import DbApiWire, PsycopgWire, Wire, resolved

if TYPE_CHECKING:  # this part of SQLAlchemy needs greenlet
    from sqlalchemy.ext.asyncio import (
        AsyncConnection,
        AsyncEngine,
        AsyncSession,
        async_scoped_session,
        async_sessionmaker,
    )

__all__ = ["async_database", "database"]

_versions.require("sqlalchemy")


@overload
def database(source: Engine, /) -> Database[Connection]: ...
@overload
def database[S: Session](source: sessionmaker[S] | scoped_session[S], /) -> Database[S]: ...
def database(source: Any, /) -> Database[Any]:
    """With an engine, handlers get a `Connection`. With a `sessionmaker` that is bound to one, they get a session.

    A `scoped_session`, such as Flask-SQLAlchemy's `db.session`, also stands for that session while a handler runs.
    """
    make_session = _maker_of(source, is_async=False)

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        with _engine_of(source, make_session).connect() as connection:
            yield _Link(connection, connection, make_session)

    return Database(link, scope=Registry.of(source) if _is_scoped(source) else None)


@overload
def async_database(source: AsyncEngine, /) -> AsyncDatabase[AsyncConnection]: ...
@overload
def async_database[S: AsyncSession](source: async_sessionmaker[S] | async_scoped_session[S], /) -> AsyncDatabase[S]: ...
def async_database(source: Any, /) -> AsyncDatabase[Any]:
    """`database` for an `AsyncEngine`, an `async_sessionmaker` or an `async_scoped_session`."""
    make_session = _maker_of(source, is_async=True)

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        async with _engine_of(source, make_session).connect() as connection:
            yield _Link(connection, connection.sync_connection, make_session)

    return AsyncDatabase(link, scope=Registry.of(source) if _is_scoped(source) else None)


def _is_scoped(source: object) -> bool:
    return hasattr(source, "session_factory")


def _maker_of(source: Any, is_async: bool) -> Any:
    maker = getattr(source, "session_factory", source)
    engine = maker.kw.get("bind") if hasattr(maker, "kw") else source

    is_bound_later = engine is None and _is_scoped(source)
    if not is_bound_later and not isinstance(getattr(engine, "sync_engine", None) if is_async else engine, Engine):
        kind = "an AsyncEngine" if is_async else "an Engine"
        raise TypeError(f"expected {kind} or a session maker that is bound to one, found {type(engine).__name__}")
    return maker if hasattr(maker, "kw") else None


def _engine_of(source: Any, make_session: Any) -> Any:
    """Asks a session, because its class may choose the engine, as Flask-SQLAlchemy's does."""
    if make_session is None:
        return source

    session = make_session()
    try:
        engine = session.get_bind().engine
    except UnboundExecutionError as error:
        raise PostboxError("the session has no engine; hint: call its configure(bind=engine) first") from error

    if isinstance(session, Session):
        return engine
    if getattr(make_session.kw.get("bind"), "sync_engine", None) is engine:
        return session.bind
    return import_module("sqlalchemy.ext.asyncio").AsyncEngine(engine)


def _refuse_commit(guard: Guard) -> NoReturn:
    guard.close()
    raise PostboxError("a handler must not commit; hint: return to commit, and call flush() to write earlier")


@contextmanager
def _guarded(tx: Any, guard: Guard) -> Iterator[Any]:
    current = tx() if callable(tx) else tx  # a scoped session
    target = getattr(current, "sync_session", None) or getattr(current, "sync_connection", current)
    methods: dict[str, object] = {"commit": lambda: _refuse_commit(guard)}
    if isinstance(target, Session):
        methods["connection"] = partial(_connection_of, guard, target.connection)

    with patched(target, **methods):
        yield tx


def _connection_of(
    guard: Guard, connection: Callable[..., Connection], bind_arguments: Any = None, execution_options: Any = None
) -> Connection:
    """SQLAlchemy would ignore another isolation level, and only warn."""
    level = (execution_options or {}).get("isolation_level")
    if level and level.replace("_", " ").upper() != connection(bind_arguments).get_isolation_level():
        guard.reject(f"the transaction cannot change to {level} at {place()}; hint: set isolation_level on the engine")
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
        if isinstance(pool, StaticPool | AssertionPool):
            self.pool = Pool(pool, 1, lends_twice=True)
        elif isinstance(pool, QueuePool) and (overflow := _versions.private("sqlalchemy", pool, "_max_overflow")) >= 0:
            self.pool = Pool(pool, pool.size() + overflow)

    async def _enter(self, manager: Any) -> Any:
        return await self._block.enter_async_context(manager) if self.is_async else self._block.enter_context(manager)

    async def _begin(self) -> Any:
        self.is_kept = False
        self._guard_connection()

        tx = self._connection
        if self._make_session is not None:
            tx = self._session = await self._enter(self._make_session(bind=self._connection))
            vars(getattr(tx, "sync_session", tx))["_postbox_guard"] = self.guard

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
        # A connection has no event for the end of a failed statement.
        for name in ["execute", "exec_driver_sql", "scalar"]:
            method = getattr(self._sync_connection, name)
            setattr(self._sync_connection, name, partial(send_blocking, self.guard, method))

        listen(self._sync_connection, "commit", self._before_commit)

    @contextmanager
    def around_handler(self) -> Iterator[None]:
        listen(self._sync_connection, "rollback", self._before_rollback)
        yield

    def _before_commit(self, _connection: Connection) -> None:
        if not self.guard.is_bypassed:
            self.is_broken = True  # SQLAlchemy does not roll back after a commit that fails here
            _refuse_commit(self.guard)

    def _before_rollback(self, _connection: Connection) -> None:
        """Kills the handle, so that nothing can commit after this rollback."""
        if self.guard.is_bypassed:
            return
        if self.guard.rolled_back_by is not None:  # no probe is needed
            return self.guard.close()

        try:
            with self.guard, suppress(Exception):  # the rollback reports a broken connection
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
