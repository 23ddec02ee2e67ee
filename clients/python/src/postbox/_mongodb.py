"""The documents of the outbox and the inbox on MongoDB. The relay and the other libraries share their format."""

import time
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any

from bson import DatetimeMS, Int64

from postbox._arguments import Arguments, arguments_of, milliseconds, to_event_id, with_defaults
from postbox._event import Event, Id, TypedEvent
from postbox._inbox import event_id_text

Document = dict[str, Any]

# The start of 9999-12-31. By default, PyMongo cannot read a document with a date after that year.
_AVAILABLE_MS_MAX = 253_402_214_400_000


def outbox_documents(events: Iterable[Event | TypedEvent], payload_bytes_max: int) -> list[Document]:
    """Checks the whole batch, so that an invalid event stops it before anything is written."""
    checked = [arguments_of(event) for event in events]
    now_us = time.time_ns() // 1000
    return [_outbox_document(given, payload_bytes_max, now_us) for given in checked]


def _outbox_document(given: Arguments, payload_bytes_max: int, now_us: int) -> Document:
    event = with_defaults(given, payload_bytes_max)
    seq = given.get("aggregate_seq")
    available_ms = milliseconds(now_us + given["delay_us"] if given.get("delay_us") else given.get("available_us"))
    document = {
        "_id": event["event_id"],
        "aggregate_type": event["aggregate_type"],
        "aggregate_id": event["aggregate_id"],
        "event_type": event["event_type"],
        "schema_version": event["schema_version"],
        "aggregate_seq": None if seq is None else Int64(seq),  # PyMongo would store a small `int` in 32 bits
        "payload": given.get("payload", given.get("payload_binary")),
        "content_type": given.get("content_type"),  # the default is not stored, because the payload's type implies it
        "destination": given.get("destination"),
        "headers": event["headers"],
        "created_at": DatetimeMS(now_us // 1000),
        "available_at": None if available_ms is None else DatetimeMS(min(available_ms, _AVAILABLE_MS_MAX)),
    }
    return {name: value for name, value in document.items() if value is not None}


def inbox_upsert(consumer: str, event_id: Id) -> tuple[Document, Document]:
    """Returns the filter and the update. An insert would abort the caller's transaction if the event is a duplicate."""
    # MongoDB compares subdocuments field by field, so the order of these two must never change.
    key = {"consumer": consumer, "event_id": to_event_id(event_id_text(event_id))}
    return {"_id": key}, {"$setOnInsert": {"received_at": datetime.now(UTC)}}
