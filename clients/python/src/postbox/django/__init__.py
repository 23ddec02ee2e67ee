"""Django: connections for workers, idempotent views, and the migration that installs postbox's schema."""

from django.db import router
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from postbox._schema import Part, migration_statement
from postbox.django._link import database
from postbox.django._views import idempotent

__all__ = ["Install", "database", "idempotent"]


class Install(Operation):
    """A migration operation that installs or upgrades parts of the schema `postbox` on PostgreSQL.

        operations = [postbox.django.Install("outbox", "requests")]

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
