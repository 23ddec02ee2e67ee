"""Installs postbox's schema in an Alembic revision."""

from alembic import op
from sqlalchemy import text

from postbox._schema import Part, migration_statement

__all__ = ["install"]


def install(part: Part, *parts: Part) -> None:
    """Installs or upgrades parts of the schema `postbox` on PostgreSQL. Call it in a revision's `upgrade`.

    It installs the version that comes with this library, and is safe to run again.
    """
    for name in (part, *parts):
        statement = migration_statement(op.get_context().dialect.name, name)
        op.execute(text(statement.replace(":", r"\:")))  # SQLAlchemy would read a colon as a parameter
