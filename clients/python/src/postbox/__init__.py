"""Publishes and applies postbox's events in your own database transactions.

The modules `psycopg`, `asyncpg`, `sqlalchemy`, `django` and `pymysql` connect consumers to a driver. `asgi` and
`django` have the middleware for idempotent requests, and `testing` has the test helpers. `pymongo` has the outbox and
the inbox for MongoDB, and `opentelemetry` the spans and metrics of handlers.
"""

from postbox._beside import outside_transaction
from postbox._context import cancellation, correlate, correlation_id
from postbox._database import AsyncDatabase, Database
from postbox._declaration import RetryPolicy
from postbox._errors import (
    BadMessage,
    BadSignature,
    InvalidEvent,
    InvalidId,
    NotInstalled,
    NotInTransaction,
    PauseConsumer,
    PayloadTooLarge,
    PermanentError,
    PostboxError,
    SequenceConflict,
    TryLater,
)
from postbox._event import Event, ReceivedEvent, TypedEvent
from postbox._inbox import AsyncInbox, Inbox
from postbox._message import decode
from postbox._outbox import AsyncOutbox, Outbox
from postbox._schedule import Schedule
from postbox._schema import schema_sql, setup_sql
from postbox._signature import verify
from postbox._transaction import AsyncTransaction, Transaction
from postbox._worker.consumer import AsyncConsumer, Consumer

__all__ = [
    "AsyncConsumer",
    "AsyncDatabase",
    "AsyncInbox",
    "AsyncOutbox",
    "AsyncTransaction",
    "BadMessage",
    "BadSignature",
    "Consumer",
    "Database",
    "Event",
    "Inbox",
    "InvalidEvent",
    "InvalidId",
    "NotInTransaction",
    "NotInstalled",
    "Outbox",
    "PauseConsumer",
    "PayloadTooLarge",
    "PermanentError",
    "PostboxError",
    "ReceivedEvent",
    "RetryPolicy",
    "Schedule",
    "SequenceConflict",
    "Transaction",
    "TryLater",
    "TypedEvent",
    "cancellation",
    "correlate",
    "correlation_id",
    "decode",
    "outside_transaction",
    "schema_sql",
    "setup_sql",
    "verify",
]
