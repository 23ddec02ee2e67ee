"""Leases, and how they are read from the rows of `dispatch_leases`."""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import groupby
from operator import itemgetter
from typing import Any

from postbox._event import ReceivedEvent

# The columns that follow `lease`.
EVENT_COLUMNS = (
    "event_id",
    "event_type",
    "aggregate_type",
    "aggregate_id",
    "aggregate_seq",
    "schema_version",
    "content_type",
    "headers",
    "payload",
    "topic",
    "attempts",
)


@dataclass(frozen=True, slots=True)
class Lease:
    id: str
    events: list[ReceivedEvent]
    repeat_ids: frozenset[str]

    def is_repeat(self, event: ReceivedEvent) -> bool:
        """Whether a rebuild delivers the event again. On MySQL, a lease can mix repeats and first deliveries."""
        return event.event_id in self.repeat_ids


def event_of(row: Mapping[str, Any], published_at: datetime) -> ReceivedEvent:
    """The payload may be hexadecimal text."""
    seq = row.get("aggregate_seq")
    payload = row.get("payload")
    if payload is not None:
        payload = bytes.fromhex(payload) if isinstance(payload, str) else bytes(payload)

    return ReceivedEvent(
        event_id=row["event_id"],
        event_type=row["event_type"],
        aggregate_type=row["aggregate_type"],
        aggregate_id=row["aggregate_id"],
        aggregate_seq=None if seq is None else int(seq),
        schema_version=row["schema_version"],
        content_type=row["content_type"],
        headers={} if row["headers"] == "{}" else json.loads(row["headers"]),
        payload=payload,
        topic=row["topic"],
        attempts=row["attempts"],
        published_at=published_at,
        is_backfill=bool(row.get("is_backfill")),
    )


def by_name(names: Sequence[str], row: Sequence[Any]) -> dict[str, Any]:
    """MySQL may send any text as bytes."""
    return {name: value if name == "payload" else _decoded(value) for name, value in zip(names, row, strict=False)}


def named(rows: Iterable[Sequence[Any]]) -> list[dict[str, Any]]:
    """Gives MySQL's event rows the keys of PostgreSQL's events. Their last column is a JSON object with more keys."""
    return [by_name(("lease", *EVENT_COLUMNS), row) | json.loads(row[-1]) for row in rows]


def leases_of(rows: Iterable[Mapping[str, Any]]) -> list[Lease]:
    groups = groupby(rows, itemgetter("lease"))
    return [_lease_of(lease_id, list(group)) for lease_id, group in groups]


def _lease_of(lease_id: str, rows: list[Mapping[str, Any]]) -> Lease:
    events = [event_of(row, _time_of(row["published_at"])) for row in rows]
    repeat_ids = frozenset([row["event_id"] for row in rows if row["is_repeat"]])
    return Lease(lease_id, events, repeat_ids)


def _time_of(text: str) -> datetime:
    """A writer can set a time outside Python's years 1 to 9999, which must not stop the worker."""
    try:
        return datetime.fromisoformat(text).astimezone(UTC)
    except ValueError, OverflowError:
        is_early = text.startswith(("0", "-")) or text.endswith("BC")
        return (datetime.min if is_early else datetime.max).replace(tzinfo=UTC)


def _decoded(value: Any) -> Any:
    return value.decode() if isinstance(value, bytes | bytearray) else value
