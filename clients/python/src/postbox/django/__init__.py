"""Django: connections for workers, idempotent views, and the migration operations for postbox's schema."""

from django.db import router
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.operations.base import Operation
from django.db.migrations.serializer import BaseSerializer
from django.db.migrations.state import ProjectState
from django.db.migrations.writer import MigrationWriter

from postbox._declaration import Names, RetryPolicy
from postbox._schema import Part, migration_statement, setup_statement, subscribe_statement, unsubscribe_statement
from postbox.django._link import database
from postbox.django._views import idempotent

__all__ = ["Install", "Setup", "Subscribe", "database", "idempotent"]


class Setup(Operation):
    """A migration operation that installs or upgrades the outbox and the queue on PostgreSQL, with commit order on.

        operations = [postbox.django.Setup()]

    It installs the version that comes with this library, and is safe to run again. It cannot be reversed.
    """

    reversible = False

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        pass

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        if router.allow_migrate(schema_editor.connection.alias, app_label):
            schema_editor.execute(setup_statement(schema_editor.connection.vendor), params=None)

    def describe(self) -> str:
        return "Set up postbox"


class Install(Operation):
    """A migration operation that installs or upgrades parts of the schema `postbox` on PostgreSQL.

        operations = [postbox.django.Setup(), postbox.django.Install("requests")]

    It installs the version that comes with this library, and is safe to run again. It cannot be reversed.
    """

    reversible = False

    def __init__(self, part: Part, *parts: Part) -> None:
        self._parts = (part, *parts)

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        pass

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        if router.allow_migrate(schema_editor.connection.alias, app_label):
            for part in self._parts:
                schema_editor.execute(migration_statement(schema_editor.connection.vendor, part), params=None)

    def describe(self) -> str:
        return f"Install postbox's {', '.join(self._parts)}"


class Subscribe(Operation):
    """A migration operation that subscribes a consumer on PostgreSQL.

    A `Consumer` needs no such operation, because it declares itself.

    A relay without a sink then delivers every later event to the consumer's queue. The operation is safe to run again.
    The database refuses an invalid name, such as `main`, with the SQLSTATE PB012.

    `event_types` and `topics` are lists of names, or "all". `rate` is the most events per second, minute or hour that
    all workers of the consumer start together, such as "14/s", "3000/m" or "500/h". An option that is not set leaves
    the stored one alone.

    Reversing it unsubscribes the consumer, which keeps the events that it has already received.
    """

    def __init__(
        self,
        consumer: str,
        # Django 4.2 drops keyword-only arguments when it squashes migrations.
        event_types: Names | None = None,
        topics: Names | None = None,
        retry: RetryPolicy | None = None,
        rate: str | None = None,
    ) -> None:
        self._consumer = consumer
        self._event_types = event_types
        self._topics = topics
        self._retry = retry
        self._rate = rate

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        pass

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        if router.allow_migrate(schema_editor.connection.alias, app_label):
            vendor = schema_editor.connection.vendor
            statement = subscribe_statement(
                vendor, self._consumer, self._event_types, self._topics, self._retry, self._rate
            )
            schema_editor.execute(statement, params=None)

    def database_backwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        if router.allow_migrate(schema_editor.connection.alias, app_label):
            statement = unsubscribe_statement(schema_editor.connection.vendor, self._consumer)
            schema_editor.execute(statement, params=None)

    def describe(self) -> str:
        return f"Subscribe postbox's consumer {self._consumer!r}"


class _RetryPolicySerializer(BaseSerializer):
    """Lets `squashmigrations` write a `Subscribe` that has a policy."""

    def serialize(self) -> tuple[str, set[str]]:
        return f"postbox.{self.value!r}", {"import datetime", "import postbox"}


MigrationWriter.register_serializer(RetryPolicy, _RetryPolicySerializer)
