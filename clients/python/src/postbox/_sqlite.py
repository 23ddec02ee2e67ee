"""The outbox and the inbox on SQLite, which has no stored functions. The rules are those of the Rust crate."""

from typing import Any

from postbox._arguments import Arguments, milliseconds, to_event_id, with_defaults
from postbox._errors import SequenceConflict
from postbox._executor import Executor

# The timestamps that the outbox accepts, in milliseconds since the Unix epoch: the years 2001 to 5138.
_MS_MIN = 1_000_000_000_000
_MS_MAX = 99_999_999_999_999
_NOW_MS = "CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)"
_COLUMNS = (
    *("event_id", "aggregate_type", "aggregate_id", "aggregate_seq", "event_type", "schema_version"),
    *("payload", "payload_binary", "content_type", "headers", "destination"),
)
_INSERT = f"""INSERT INTO @outbox ({", ".join(_COLUMNS)}, available_at)
VALUES ({"?, " * len(_COLUMNS)}min(coalesce(? + {_NOW_MS}, ?), {_MS_MAX}))"""
_DRAW = """INSERT INTO @sequence (aggregate_type, aggregate_id, drawn) VALUES (?, ?, 1)
ON CONFLICT DO UPDATE SET drawn = max(drawn, published) + 1 RETURNING drawn"""
_ACCEPT = "INSERT INTO @inbox (consumer, event_id) VALUES (?, ?) ON CONFLICT DO NOTHING"
_POSITION = "FROM @inbox_position WHERE (consumer, aggregate_type, aggregate_id) = (?, ?, ?)"
# The check is part of the write, which takes the database's lock first.
_ADVANCE = f"""INSERT OR REPLACE INTO @inbox_position
SELECT ?, ?, ?, ?, ? WHERE max(coalesce((SELECT seq {_POSITION}), 0), 0) = ?"""
_NEWER = """INSERT INTO @inbox_position AS p VALUES (?, ?, ?, ?, NULL)
ON CONFLICT DO UPDATE SET seq = excluded.seq, event_id = NULL WHERE p.seq < excluded.seq"""


async def publish(db: Executor, schema: str, events: list[Arguments], payload_bytes_max: int) -> list[str]:
    """`ordered` has no effect, because SQLite has one writer at a time."""
    events = [with_defaults(event, payload_bytes_max) for event in events]
    for event in events:
        delay = milliseconds(event.get("delay_us"))
        at = milliseconds(event.get("available_us"))
        values = [*map(event.get, _COLUMNS), delay, at if at and at >= _MS_MIN else None]
        await db.run(schema, "outbox", _INSERT, values, checks_sequence="aggregate_seq" in event)
    return [event["event_id"] for event in events]


async def next_seq(db: Executor, schema: str, aggregate: tuple[str, str]) -> Any:
    rows, _ = await db.run(schema, "outbox", _DRAW, aggregate)
    return rows[0][0]


async def once(db: Executor, schema: str, consumer: str, event_id: str) -> Any:
    _, changed = await db.run(schema, "inbox", _ACCEPT, [consumer, to_event_id(event_id)])
    return changed == 1


async def in_order(db: Executor, schema: str, key: tuple[str, str, str], seq: int, event_id: str) -> Any:
    event_id = to_event_id(event_id)
    _, changed = await db.run(schema, "inbox", _ADVANCE, [*key, seq, event_id, *key, seq - 1])
    if changed:
        return "apply"
    rows, _ = await db.run(schema, "inbox", f"SELECT seq, event_id {_POSITION}", key)
    last, last_id = rows[0] if rows else (0, None)
    if last == seq and last_id and last_id.lower() != event_id:
        raise SequenceConflict(f"{key[1]}/{key[2]} has two events with the number {seq}: {last_id} and {event_id}")
    return "duplicate" if last >= seq else "gap"


async def newer(db: Executor, schema: str, key: tuple[str, str, str], seq: int) -> Any:
    _, changed = await db.run(schema, "inbox", _NEWER, [*key, seq])
    return changed == 1
