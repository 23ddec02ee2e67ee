"""The outbox and the inbox on PostgreSQL. Each operation calls one of postbox's SQL functions.

Every value has a cast, so that the statements do not depend on a driver's type inference or JSON codecs.
"""

from functools import cache
from typing import Any

from postbox import _json
from postbox._arguments import Arguments
from postbox._executor import Executor

_TEXT = "CAST(? AS text)"
_BIGINT = "CAST(? AS bigint)"
_MICROSECONDS = "* interval '1 microsecond'"
_ARGUMENTS = {
    "aggregate_type": _TEXT,
    "aggregate_id": _TEXT,
    "event_type": _TEXT,
    "payload": f"{_TEXT}::json",
    "payload_binary": "payload_binary => CAST(? AS bytea)",
    "headers": f"headers => {_TEXT}::jsonb",
    "event_id": f"event_id => {_TEXT}::uuid",
    "aggregate_seq": f"aggregate_seq => {_BIGINT}",
    "schema_version": "schema_version => CAST(? AS integer)",
    "content_type": f"content_type => {_TEXT}",
    "destination": f"destination => {_TEXT}",
    "delay_us": f"available_at => clock_timestamp() + {_BIGINT} {_MICROSECONDS}",
    "available_us": f"available_at => timestamptz 'epoch' + {_BIGINT} {_MICROSECONDS}",
    "ordered": "ordered => CAST(? AS boolean)",
}
# The first value is the events as JSON, and the second is their payloads, one after another. Inside the JSON, a payload
# would be escaped and parsed once more. PostgreSQL calls a volatile function in the order of ORDER BY.
_PUBLISH_ALL = f"""SELECT @publish(
  aggregate_type, aggregate_id, event_type,
  convert_from(substring(payloads FROM payload_offset + 1 FOR json_bytes), 'UTF8')::json,
  substring(payloads FROM payload_offset + 1 FOR binary_bytes),
  headers::jsonb, event_id, aggregate_seq, schema_version, content_type, destination,
  coalesce(clock_timestamp() + delay_us {_MICROSECONDS}, timestamptz 'epoch' + available_us {_MICROSECONDS}),
  coalesce(ordered, false))::text
FROM ROWS FROM (json_to_recordset({_TEXT}::json) AS (
  aggregate_type text, aggregate_id text, event_type text, payload_offset integer, json_bytes integer,
  binary_bytes integer, headers text, event_id uuid, aggregate_seq bigint, schema_version integer, content_type text,
  destination text, delay_us bigint, available_us bigint, ordered boolean
)) WITH ORDINALITY
CROSS JOIN (SELECT CAST(? AS bytea) AS payloads) AS given
ORDER BY ordinality"""


@cache
def _publish_sql(names: tuple[str, ...]) -> str:
    """Passes only the arguments that the event sets, because each one costs the driver time."""
    return f"SELECT @publish({', '.join(_ARGUMENTS[name] for name in names)})::text"


def _values_of_all(events: list[Arguments]) -> list[Any]:
    """The two values of `_PUBLISH_ALL`."""
    described = []
    payloads = []
    offset = 0

    for event in events:
        fields = {**event, "payload_offset": offset}
        payload = b""
        if "payload" in fields:
            payload = fields.pop("payload").encode()
            fields["json_bytes"] = len(payload)
        elif "payload_binary" in fields:
            payload = fields.pop("payload_binary")
            fields["binary_bytes"] = len(payload)

        described.append(fields)
        payloads.append(payload)
        offset += len(payload)

    return [_json.dumps(described), b"".join(payloads)]


async def publish(db: Executor, schema: str, events: list[Arguments], payload_bytes_max: int) -> list[str]:
    """The function `payload_max` limits the payload, not `payload_bytes_max`."""
    if len(events) == 1:
        sql, values = _publish_sql(tuple(events[0])), list(events[0].values())
    else:
        sql, values = _PUBLISH_ALL, _values_of_all(events)
    rows, _ = await db.run(schema, "outbox", sql, values, checks_sequence=True)
    return [row[0] for row in rows]


async def next_seq(db: Executor, schema: str, aggregate: tuple[str, str]) -> Any:
    rows, _ = await db.run(schema, "outbox", f"SELECT @next_seq({_TEXT}, {_TEXT})", aggregate)
    return rows[0][0]


async def audit(db: Executor, schema: str, entry: tuple[str, str, str, str | None]) -> None:
    await db.run(schema, "audit", f"SELECT @audit({_TEXT}, {_TEXT}, {_TEXT}, {_TEXT}::json)::text", entry)


async def once(db: Executor, schema: str, consumer: str, event_id: str) -> Any:
    rows, _ = await db.run(schema, "inbox", f"SELECT @accept_any({_TEXT}, {_TEXT})", [consumer, event_id])
    return rows[0][0]


async def in_order(db: Executor, schema: str, key: tuple[str, str, str], seq: int, event_id: str) -> Any:
    sql = f"SELECT @accept_in_order({_TEXT}, {_TEXT}, {_TEXT}, {_BIGINT}, @to_event_id({_TEXT}))"
    rows, _ = await db.run(schema, "inbox", sql, [*key, seq, event_id], checks_sequence=True)
    return rows[0][0]


async def newer(db: Executor, schema: str, key: tuple[str, str, str], seq: int) -> Any:
    rows, _ = await db.run(schema, "inbox", f"SELECT @accept_newer({_TEXT}, {_TEXT}, {_TEXT}, {_BIGINT})", [*key, seq])
    return rows[0][0]
