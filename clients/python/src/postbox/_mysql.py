"""The outbox and the inbox on MySQL and MariaDB. The outbox's statements are those of the Rust crate."""

from collections.abc import Iterable
from typing import Any

from postbox._arguments import Arguments, with_defaults
from postbox._errors import InvalidEvent, NotInstalled, SequenceConflict
from postbox._executor import Executor
from postbox._repeats import is_repeating
from postbox._sqlstate import lacks_procedure, lacks_table_privilege, procedure_denial, sqlstate

# The width of the outbox's text columns.
_TEXT_CHARS_MAX = 1_000
_TEXTS = ("aggregate_type", "aggregate_id", "event_type", "content_type", "destination")
_NUMBERS = ("aggregate_seq", "schema_version")
_COLUMNS = (*_TEXTS, *_NUMBERS, "event_id", "payload", "payload_binary", "headers")
# The placeholder for `encoded` text that consumers get. Some drivers send bytes in the connection's character set.
TEXT = "CAST(? AS BINARY)"
_KEY = f"unhex(sha2({TEXT}, 256))"
_LOCK = f"INSERT INTO @outbox_sequence (aggregate_key) VALUES ({_KEY}) ON DUPLICATE KEY UPDATE drawn = drawn"
_USE_SEQ = f"""UPDATE @outbox_sequence SET published = ?
WHERE aggregate_key = {_KEY} AND (published IS NULL OR published < ?)"""
_DRAW = f"""INSERT INTO @outbox_sequence (aggregate_key, drawn) VALUES ({_KEY}, 1)
ON DUPLICATE KEY UPDATE drawn = greatest(drawn, coalesce(published, 0)) + 1"""
_DRAWN = f"SELECT drawn FROM @outbox_sequence WHERE aggregate_key = {_KEY} FOR UPDATE"
_PEEK = f"SELECT greatest(drawn, coalesce(published, 0)) + 1 FROM @outbox_sequence WHERE aggregate_key = {_KEY}"
_OWNER_HINT = (
    "run postbox setup and GRANT EXECUTE ON PROCEDURE postbox.check_owner to this user, "
    "or run postbox repair if its definer was dropped, "
    'or set the schema to "postbox" to skip this check'
)


class OwnerUnknown(NotInstalled):
    """`check_owner` could not run, so the schema may belong to another installation."""


def _insert_sql(start: str) -> str:
    # A time after the year 9999 would become NULL in a lax sql_mode, and the event would be delivered at once.
    delay = f"least(CAST(? AS SIGNED), timestampdiff(MICROSECOND, {start}, '9999-12-31 00:00:00'))"
    placeholders = ", ".join("?" if column in _NUMBERS else TEXT for column in _COLUMNS)
    values = f"{placeholders}, {start} + INTERVAL {delay} MICROSECOND"
    return f"INSERT INTO @outbox ({', '.join(_COLUMNS)}, available_at) VALUES ({values})"


_INSERT_AFTER = _insert_sql("utc_timestamp(6)")
_INSERT_AT = _insert_sql("TIMESTAMP '1970-01-01 00:00:00.000000'")


def encoded(values: Iterable[object]) -> list[object]:
    """Text travels as UTF-8 bytes, because a connection with another character set would corrupt it."""
    return [value.encode() if isinstance(value, str) else value for value in values]


async def publish(db: Executor, schema: str, events: list[Arguments], payload_bytes_max: int) -> list[str]:
    events = [with_defaults(event, payload_bytes_max) for event in events]
    for event in events:
        for name in _TEXTS:
            if (chars := len(event.get(name, ""))) > _TEXT_CHARS_MAX:
                raise InvalidEvent(f"{name} has {chars} characters, over the limit of 1000; hint: shorten it")

    event_ids = [event["event_id"] for event in events]
    if is_repeating(db.driver):
        return event_ids

    # The locks come before the INSERTs, so that each aggregate's ids are allocated in commit order. All libraries lock
    # in the order of the keys' bytes, so two batches cannot deadlock.
    keys = {_key_of(event) for event in events if event.get("ordered", True) or "aggregate_seq" in event}
    for key in sorted(keys):
        await _lock(db, schema, _LOCK, key)

    for event in events:
        await _use_seq(db, schema, event)
        sql, time = (_INSERT_AFTER, "delay_us") if "delay_us" in event else (_INSERT_AT, "available_us")
        await db.run(schema, "outbox", sql, encoded(map(event.get, (*_COLUMNS, time))))
    return event_ids


def _key_of(event: Arguments) -> bytes:
    return f"{event['aggregate_type']}\0{event['aggregate_id']}".encode()


async def _lock(db: Executor, schema: str, statement: str, key: bytes) -> None:
    """Runs a statement that locks the aggregate's row in `outbox_sequence`."""
    try:
        await db.run(schema, "outbox", statement, [key])
    except Exception as error:
        if not lacks_table_privilege(error):
            raise

        grant = f"GRANT SELECT, INSERT, UPDATE ON `{schema.replace('`', '``')}`.outbox_sequence TO this user"
        message = f"the user may not lock the aggregate; hint: {grant}"
        raise NotInstalled(message, sqlstate(error)) from error


async def _use_seq(db: Executor, schema: str, event: Arguments) -> None:
    seq = event.get("aggregate_seq")
    if seq is None:
        return

    _, changed = await db.run(schema, "outbox", _USE_SEQ, [seq, _key_of(event), seq])
    if changed != 1:
        raise SequenceConflict(
            f"{event['aggregate_type']}/{event['aggregate_id']} has had an event with aggregate_seq {seq} or a "
            "greater one; hint: roll back, reload the aggregate and retry",
            "23000",
        )


async def check_owner(db: Executor, schema: str, consumer: str | None) -> None:
    """Fails if the outbox, or the consumer, belongs to another database than the connection's.

    It also fails if the check cannot run, unless the outbox is older than the procedure or the schema has no outbox.
    """
    try:
        await db.run(schema, "outbox", "CALL @check_owner(database(), ?)", encoded([consumer]))
    except Exception as error:
        if denial := procedure_denial(error):
            raise OwnerUnknown(f"{denial}; hint: {_OWNER_HINT}", sqlstate(error) or None) from error
        if not lacks_procedure(error):
            raise


async def next_seq(db: Executor, schema: str, aggregate: tuple[str, str]) -> Any:
    key = "\0".join(aggregate).encode()
    if is_repeating(db.driver):
        rows, _ = await db.run(schema, "outbox", _PEEK, [key])
        return rows[0][0] if rows else 1

    await _lock(db, schema, _DRAW, key)
    rows, _ = await db.run(schema, "outbox", _DRAWN, [key])
    return rows[0][0]


async def once(db: Executor, schema: str, consumer: str, event_id: str) -> Any:
    rows, _ = await db.run(schema, "inbox", "SELECT @accept_any(?, ?) AS result", encoded([consumer, event_id]))
    return rows[0][0]


async def in_order(db: Executor, schema: str, key: tuple[str, str, str], seq: int, event_id: str) -> Any:
    sql = "SELECT @accept_in_order(?, ?, ?, ?, @to_event_id(?)) AS result"
    rows, _ = await db.run(schema, "inbox", sql, encoded([*key, seq, event_id]), checks_sequence=True)
    return rows[0][0]


async def newer(db: Executor, schema: str, key: tuple[str, str, str], seq: int) -> Any:
    rows, _ = await db.run(schema, "inbox", "SELECT @accept_newer(?, ?, ?, ?) AS result", encoded([*key, seq]))
    return rows[0][0]
