"""Django's connections and transactions."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from postbox._database import Database, Link
from postbox._errors import PostboxError


def database(using: str = DEFAULT_DB_ALIAS) -> Database[BaseDatabaseWrapper]:
    """Runs a worker's handlers in `transaction.atomic(using)`, so they can use the ORM. They get the connection."""

    @asynccontextmanager
    async def link() -> AsyncIterator[DjangoLink]:
        try:
            yield _WorkerLink(connections[using])
        finally:
            with suppress(Exception):  # the connection may be broken
                connections.close_all()

    return Database(link, is_thread_local=True)


class DjangoLink(Link[BaseDatabaseWrapper]):
    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        if not connection.settings_dict["AUTOCOMMIT"]:  # atomic() would then commit nothing
            raise PostboxError(f"the database {connection.alias!r} has AUTOCOMMIT off; hint: use Django's default")
        self.connection = connection

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[BaseDatabaseWrapper]:
        with transaction.atomic(self.connection.alias, durable=not self.connection.settings_dict["ATOMIC_REQUESTS"]):
            yield self.connection


class _WorkerLink(DjangoLink):
    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        super().__init__(connection)
        connection.ensure_connection()

    def driver_connection(self) -> Any:
        return self.connection.connection
