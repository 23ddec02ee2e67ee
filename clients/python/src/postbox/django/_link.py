"""Django's connections and transactions."""

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any

from django.db import DEFAULT_DB_ALIAS, close_old_connections, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from postbox import _beside, _django_aliases
from postbox._call_site import place
from postbox._database import Database, Link, Pool, Scope
from postbox._drivers import dialect_of
from postbox._errors import NotInTransaction, PostboxError
from postbox._guard import Guard
from postbox._versions import private
from postbox._wire import DbApiWire, PsycopgWire


def database(using: str = DEFAULT_DB_ALIAS) -> Database[BaseDatabaseWrapper]:
    """Runs a worker's handlers in `transaction.atomic(using)`, so they can use the ORM. They get the connection."""

    @asynccontextmanager
    async def link() -> AsyncIterator[_WorkerLink]:
        is_sound = False
        try:
            found = _WorkerLink(connections[using])
            # The block `execute_wrapper` would end under a cancelled handler that is still running.
            private("django", found.connection, "execute_wrappers").append(found.execute)
            yield found

            is_sound = not found.is_broken
            if is_sound:
                found.connection.execute_wrappers.remove(found.execute)
        finally:
            for connection in connections.all():
                with suppress(Exception):  # it may be broken
                    connection.close()
            if not is_sound and using in connections:
                del connections[using]  # it stays in its atomic block, so the thread needs a new one

    return Database(link, is_thread_local=True, scope=_LikeARequest())


class _LikeARequest(Scope):
    @asynccontextmanager
    async def without_transaction(self, test: Any = None) -> AsyncIterator[None]:
        close_old_connections()
        try:
            yield
        finally:
            close_old_connections()


def request_database(using: str) -> Database[BaseDatabaseWrapper]:
    """The connection of the current request."""

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        found = _Link(connections[using])
        yield found

        if not found.is_kept and not found.connection.in_atomic_block:
            found.connection.close()  # a waiting retry leaves the connection to its pool

    return Database(link, is_thread_local=True)


class _Link(Link[BaseDatabaseWrapper]):
    def __init__(self, connection: Any) -> None:
        if not connection.settings_dict["AUTOCOMMIT"]:  # atomic() would then commit nothing
            raise PostboxError(f"the database {connection.alias!r} has AUTOCOMMIT off; hint: use Django's default")

        connection.cursor().close()  # connects, after Django's health check
        driver = connection.connection
        wire = PsycopgWire(driver) if hasattr(driver, "pgconn") else DbApiWire(driver, dialect_of(connection.vendor))
        super().__init__(driver, wire)
        self.connection = connection

        if pool := getattr(connection, "pool", None):
            self.is_kept = False
            self.pool = Pool(pool, pool.max_size)

    async def _begin(self) -> Any:
        # Below @api_view, the transaction of ATOMIC_REQUESTS is already open. It too commits before anything is sent.
        is_outermost = not self.connection.settings_dict["ATOMIC_REQUESTS"]
        self._block.enter_context(transaction.atomic(self.connection.alias, durable=is_outermost))
        self._depth = len(private("django", self.connection, "savepoint_ids"))
        return self.connection

    async def flush(self) -> None:
        await super().flush()

        if len(self.connection.savepoint_ids) != self._depth:
            self.is_broken = True
            raise NotInTransaction("the handler left an atomic block open; hint: use `with transaction.atomic():`")
        if private("django", self.connection, "needs_rollback"):
            raise NotInTransaction(
                "the transaction is marked for rollback; hint: catch database errors around an inner atomic block"
            )

    def is_returned(self) -> bool:
        return self.connection.connection is not self.driver

    async def discard(self) -> None:
        if not self.is_returned():
            with suppress(Exception):  # PyMySQL refuses to close twice
                self.driver.close()
        self.connection.close()


class _WorkerLink(_Link):
    """After `discard`, the atomic block stays open, in which Django does not reconnect a cancelled handler."""

    def execute(self, execute: Callable[..., Any], *arguments: Any) -> Any:
        private("django", self.connection, "validate_thread_sharing")()  # Django checks only a new cursor
        with self.guard:
            return execute(*arguments)

    @contextmanager
    def around_handler(self) -> Iterator[None]:
        self._clean_other_aliases()
        try:
            with refusing_other_aliases(self.connection.alias, self.guard):
                yield
        finally:
            self._clean_other_aliases()

    def _clean_other_aliases(self) -> None:
        """Does what Django does around a request."""
        for other in connections.all():
            if other is not self.connection:
                with suppress(Exception):  # a connection that fails to close is dropped too
                    other.close_if_unusable_or_obsolete()

    def take_callbacks(self) -> Callable[[], None] | None:
        # The callbacks of `on_commit` are the application's code, which the statement timeout must not limit.
        callbacks = private("django", self.connection, "run_on_commit")
        self.connection.run_on_commit = []
        return partial(self._run_callbacks, callbacks) if callbacks else None

    def _run_callbacks(self, callbacks: list[Any]) -> None:
        self.guard = Guard()
        self.connection.run_on_commit = callbacks
        private("django", self.connection, "run_and_clear_commit_hooks")()
        self.is_broken |= self.is_returned()

    async def roll_back(self) -> None:
        await super().roll_back()
        self.is_broken |= self.is_returned() or self.connection.in_atomic_block

    async def discard(self) -> None:
        private("django", self.connection, "inc_thread_sharing")()  # a cancelled handler still occupies its thread
        await super().discard()


@contextmanager
def refusing_other_aliases(alias: str, guard: Guard) -> Iterator[None]:
    """Refuses the writes that `using` or a router sends through another alias. They would stay after a rollback."""

    def check(execute: Callable[..., Any], sql: str, params: object, many: bool, context: dict[str, Any]) -> Any:
        if not guard.is_closed and not _beside.is_outside() and _beside.is_write(str(sql)):
            other = context["connection"].alias
            guard.reject(
                f"a handler writes beside its transaction at {place()}, and a retry repeats that; the write uses the "
                f"database alias {other!r}, and the transaction uses {alias!r}; hint: pass using={other!r} to "
                "postbox.django.database or @idempotent, or write in `with postbox.outside_transaction():`"
            )
        return execute(sql, params, many, context)

    with ExitStack() as stack:
        for other in connections.all():
            if other is not connections[alias]:
                # This check comes before the one for publishing, whose refusal a handler could swallow.
                _django_aliases.watch_connection(other)
                other.execute_wrappers.insert(0, check)
                stack.callback(other.execute_wrappers.remove, check)
        yield
