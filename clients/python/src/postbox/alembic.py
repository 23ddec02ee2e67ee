"""Installs postbox's schema and subscribes consumers in an Alembic revision."""

from alembic import op
from sqlalchemy import text

from postbox._declaration import Names, RetryPolicy
from postbox._schema import Part, migration_statement, setup_statement, subscribe_statement, unsubscribe_statement

__all__ = ["install", "setup", "subscribe", "unsubscribe"]


def setup() -> None:
    """Installs or upgrades the outbox and the queue on PostgreSQL, and turns commit order on.

        def upgrade() -> None:
            postbox.alembic.setup()

    It installs the version that comes with this library, and is safe to run again.
    """
    _execute(setup_statement(op.get_context().dialect.name))


def install(part: Part, *parts: Part) -> None:
    """Installs or upgrades parts of the schema `postbox` on PostgreSQL. Call it in a revision's `upgrade`.

    It installs the version that comes with this library, and is safe to run again.
    """
    for name in (part, *parts):
        _execute(migration_statement(op.get_context().dialect.name, name))


def subscribe(
    consumer: str,
    *,
    event_types: Names | None = None,
    topics: Names | None = None,
    retry: RetryPolicy | None = None,
    rate: str | None = None,
) -> None:
    """Subscribes a consumer on PostgreSQL, so that a relay without a sink delivers every later event to its queue.

    A `Consumer` needs no such revision, because it declares itself.

    `event_types` and `topics` are lists of names, or "all". `rate` is the most events per second, minute or hour that
    all workers of the consumer start together, such as "14/s", "3000/m" or "500/h". An option that is not set leaves
    the stored one alone.

    It is safe to run again. The database refuses an invalid name, such as `main`, with the SQLSTATE PB012.
    """
    op.execute(subscribe_statement(op.get_context().dialect.name, consumer, event_types, topics, retry, rate))


def unsubscribe(consumer: str) -> None:
    """Reverses `subscribe`. The consumer keeps the events that it has already received.

    The database refuses an unknown consumer with the SQLSTATE PB011.
    """
    op.execute(unsubscribe_statement(op.get_context().dialect.name, consumer))


def _execute(statement: str) -> None:
    op.execute(text(statement.replace(":", r"\:")))  # SQLAlchemy would read a colon as a parameter
