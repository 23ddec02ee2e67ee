"""The state and the statements of the test relay, for blocking and async drivers."""

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any

from postbox._errors import PostboxError
from postbox._event import ReceivedEvent
from postbox._test_transaction import atomic, run_handler
from postbox._worker.carrier import unwrapped
from postbox._worker.consumer import AnyConsumer, AsyncConsumer
from postbox._worker.lease import EVENT_COLUMNS, by_name, event_of

# More events than this in one call probably publish each other without end.
_EVENTS_MAX = 10_000

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

# An outbox row as `EVENT_COLUMNS`, followed by its `created_at` in microseconds since the Unix epoch.
COLUMNS = {
    "postgres": """event_id::text, event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version,
  content_type,
  (SELECT coalesce(json_object_agg(key, value), '{}')::text FROM jsonb_each_text(headers) WHERE value IS NOT NULL),
  coalesce(payload_binary, convert_to(payload::text, 'UTF8')), '', 0, extract(epoch FROM created_at) * 1000000""",
    "mysql": """lower(event_id), CAST(event_type AS BINARY), CAST(aggregate_type AS BINARY),
  CAST(aggregate_id AS BINARY), aggregate_seq, schema_version, content_type, CAST(headers AS BINARY),
  coalesce(payload_binary, CAST(payload AS BINARY)), '', 0, timestampdiff(MICROSECOND, '1970-01-01', created_at)""",
    "sqlite": """lower(event_id), event_type, aggregate_type, aggregate_id, aggregate_seq, schema_version,
  content_type, headers, coalesce(payload_binary, CAST(payload AS BLOB)), '', 0, created_at * 1000""",
}
# The database's time and the event's, in microseconds since the Unix epoch.
_TIMES = {
    "postgres": "extract(epoch FROM statement_timestamp()) * 1000000, extract(epoch FROM available_at) * 1000000",
    "mysql": """timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(6)),
  timestampdiff(MICROSECOND, '1970-01-01', available_at)""",
    "sqlite": "round((julianday('now') - 2440587.5) * 86400000) * 1000, available_at * 1000",
}
_READ = """SELECT id, {times}, {columns}
FROM @outbox
WHERE id > ?
ORDER BY id"""


def event_in_outbox(row: Sequence[Any]) -> ReceivedEvent:
    """Reads a row of `COLUMNS`."""
    *columns, created_us = row
    published_at = _EPOCH + timedelta(microseconds=int(created_us))
    return event_of(by_name(EVENT_COLUMNS, columns), published_at)


@dataclass(frozen=True)
class _Schedule:
    due_us: int
    """On the relay's clock."""
    rank: int
    """Also counts the real time, so that events with equal delays keep their order."""


class Relay:
    def __init__(self, tx: Any, consumers: Sequence[AnyConsumer], schema: str | None, is_async: bool) -> None:
        if any(isinstance(consumer, AsyncConsumer) != is_async for consumer in consumers):
            raise TypeError("the consumer is of another kind; hint: only AsyncTestRelay takes an AsyncConsumer")

        self._tx = tx
        self._consumers = consumers
        self._schema = schema or (consumers[0]._settings.schema if consumers else "postbox")
        self._is_async = is_async
        self._start_id = 0
        self._clock_us = 0
        self._schedules: dict[str, _Schedule] = {}
        self._applied: set[tuple[AnyConsumer, str]] = set()
        self._attempts: Counter[tuple[AnyConsumer, str]] = Counter()
        self._delivered: set[str] = set()

    async def start(self) -> None:
        async with atomic(self._tx, self._is_async) as db:
            [[self._start_id]], _ = await db.run(self._schema, "outbox", "SELECT coalesce(max(id), 0) FROM @outbox")

    async def advance(self, time: timedelta) -> None:
        if time < timedelta(0):
            raise ValueError(f"the clock cannot move by {time}; hint: pass a positive time")

        await self._read(self._start_id)  # the delays of these events count from the clock as it was
        self._clock_us += time // timedelta(microseconds=1)

    async def drain(self) -> list[ReceivedEvent]:
        """Each call reads from the start, because the test may since have rolled back, or committed an earlier id."""
        drained: list[ReceivedEvent] = []
        last_id = self._start_id

        while events := await self._read(last_id):
            last_id = max(events)
            due = self._due(events.values())

            for position, event in enumerate(due):
                if len(drained) == _EVENTS_MAX:
                    raise PostboxError(f"there are over {_EVENTS_MAX} events; hint: look for handlers that form a loop")

                for consumer in self._consumers:
                    if self._awaits(consumer, event):
                        await unwrapped(self._deliver(consumer, self._next_call(consumer, due, position)))

                self._delivered.add(event.event_id)
                drained.append(event)
        return drained

    async def _read(self, after_id: int) -> dict[int, ReceivedEvent]:
        async with atomic(self._tx, self._is_async) as db:
            sql = _READ.format(times=_TIMES[db.dialect], columns=COLUMNS[db.dialect])
            rows, _ = await db.run(self._schema, "outbox", sql, [after_id])

        events = {}
        for row_id, _now_us, available_us, *columns in rows:
            event = event_in_outbox(columns)
            events[row_id] = event

            now_us = int(rows[0][1])  # SQLite's clock moves between rows
            due_us = self._clock_us + max(int(available_us or 0) - now_us, 0)
            self._schedules.setdefault(event.event_id, _Schedule(due_us, due_us + now_us))
        return events

    def _due(self, events: Iterable[ReceivedEvent]) -> list[ReceivedEvent]:
        """The events to deliver now, in order. Of several events with one id, only the first counts."""
        due: dict[str, ReceivedEvent] = {}
        for event in sorted(events, key=lambda event: self._schedules[event.event_id].rank):
            if event.event_id not in self._delivered and self._schedules[event.event_id].due_us <= self._clock_us:
                due.setdefault(event.event_id, event)
        return list(due.values())

    def _awaits(self, consumer: AnyConsumer, event: ReceivedEvent) -> bool:
        return (consumer, event.event_id) not in self._applied and consumer._handlers.takes(event.event_type)

    def _next_call(self, consumer: AnyConsumer, due: list[ReceivedEvent], position: int) -> list[ReceivedEvent]:
        """The event at this position. A handler that takes a list also gets the later events that fit into it."""
        if not consumer._handlers.takes_lists:
            return [due[position]]

        awaited = (event for event in due[position:] if self._awaits(consumer, event))
        return list(islice(awaited, consumer._settings.batch))

    async def _deliver(self, consumer: AnyConsumer, events: list[ReceivedEvent]) -> None:
        keys = [(consumer, event.event_id) for event in events]
        attempts = [replace(event, attempts=self._attempts[consumer, event.event_id]) for event in events]
        self._attempts.update(keys)

        has_transaction = consumer._handlers.needs_transaction(events[0])
        async with atomic(self._tx, self._is_async) if has_transaction else nullcontext():
            await run_handler(consumer, self._tx, attempts)
        self._applied.update(keys)
