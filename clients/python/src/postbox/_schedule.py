"""Schedules, and the statements that store and remove them. The SQL routines hold all rules."""

from dataclasses import dataclass, field

from postbox import _json
from postbox._arguments import check_payload_size, checked_text
from postbox._executor import Executor
from postbox._mysql import TEXT, encoded

_STORE_MYSQL = f"CALL @store_schedule({TEXT}, {TEXT}, {TEXT}, {TEXT}, {TEXT})"
_STORE_POSTGRES = """SELECT @store_schedule(
  CAST(? AS text), CAST(? AS text), CAST(? AS text), CAST(? AS text)::json, CAST(? AS text))::text"""


@dataclass(frozen=True, slots=True)
class Schedule:
    """An event that the relay publishes repeatedly: `Schedule("nightly-report", "0 3 * * *", "report.due")`.

    Each event has the aggregate type `schedule`, the aggregate id `NAME/DUE_TIME`, and the headers `schedule` and
    `due_at` (RFC 3339).
    """

    name: str
    cron: str
    """Five fields: minute, hour, day, month and weekday."""
    event_type: str
    payload: object = field(default_factory=dict, repr=False)
    """Dictionaries, lists, strings, numbers and booleans, which are written as JSON."""
    zone: str = "UTC"
    """The time zone of `cron`, such as `Europe/Berlin`."""


def unsupported(store: str) -> TypeError:
    return TypeError(
        f"schedules need PostgreSQL or MySQL, but the database is {store}; hint: publish the event from a cron job"
    )


async def store(db: Executor, schema: str, schedule: Schedule, payload_bytes_max: int) -> None:
    """On PostgreSQL, the function `payload_max` limits the payload, not `payload_bytes_max`."""
    payload = checked_text(_json.dumps(schedule.payload), "payload")
    values = [
        checked_text(schedule.name, "schedule's name"),
        checked_text(schedule.cron, "cron expression"),
        checked_text(schedule.event_type, "event type"),
        payload,
        checked_text(schedule.zone, "time zone"),
    ]

    if db.dialect == "mysql":
        check_payload_size(len(payload.encode()), payload_bytes_max)
        await db.run(schema, "outbox", _STORE_MYSQL, encoded(values))
    else:
        await db.run(schema, "outbox", _STORE_POSTGRES, values)


async def remove(db: Executor, schema: str, name: str) -> None:
    values = [checked_text(name, "schedule's name")]

    if db.dialect == "mysql":
        await db.run(schema, "outbox", f"CALL @remove_schedule({TEXT})", encoded(values))
    else:
        await db.run(schema, "outbox", "SELECT @remove_schedule(CAST(? AS text))::text", values)
