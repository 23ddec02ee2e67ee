"""Checks an event and turns it into the arguments of `postbox.publish`, before any SQL runs."""

import re
import threading
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any
from uuid import UUID, uuid7

from postbox import _json
from postbox._context import with_context
from postbox._errors import InvalidEvent, PayloadTooLarge
from postbox._event import Event, Id, TypedEvent

Arguments = dict[str, Any]
"""The arguments that an event sets, by their names in SQL. `delay_us` or `available_us` stands for `available_at`."""

_HEADER_NAME = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_HEADER_RESERVED = re.compile(
    r"event_id|event_type|aggregate_type|content_type|schema_version|aggregate_seq|replay|tombstone"
    r"|ce_(specversion|id|source|type|subject|time|datacontenttype|schemaversion|sequence|replay)"
)
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_SURROGATE = re.compile(r"[\ud800-\udfff]")
# PostgreSQL's notation of a UUID, without its optional braces.
_UUID = re.compile(r"[0-9A-Fa-f]{4}(-?[0-9A-Fa-f]{4}){7}")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
# Keeps an absolute time within the year 9999, which all databases support.
_AVAILABLE_MAX = timedelta(days=8_000 * 365)


def arguments_of(given: Event | TypedEvent) -> Arguments:
    event = given if isinstance(given, Event) else Event.of(given)
    arguments: Arguments = {
        "aggregate_type": _name(event.aggregate_type, "aggregate type"),
        "aggregate_id": id_text(event.aggregate_id, "aggregate id"),
        "event_type": _name(event.event_type, "event type"),
    }
    if (event.payload is not None) + (event.json_text is not None) + (event.binary is not None) > 1:
        raise InvalidEvent("the event has two payloads; hint: set only one of payload, json_text and binary")
    if event.payload is not None:
        arguments["payload"] = checked_text(_json.dumps(event.payload), "payload")
    elif event.json_text is not None:
        if event is given:
            _json.check(event.json_text)
        arguments["payload"] = checked_text(event.json_text, "payload")
    elif event.binary is not None:
        arguments["payload_binary"] = event.binary if type(event.binary) is bytes else bytes(memoryview(event.binary))
    if headers := with_context(event.headers):
        for name, value in headers.items():
            _check_header(name, value)
        arguments["headers"] = _json.dumps(headers)
    if event.event_id is not None:
        arguments["event_id"] = _uuid(event.event_id)
    if event.aggregate_seq is not None:
        arguments["aggregate_seq"] = _integer(event.aggregate_seq, "aggregate_seq", -(2**63), 2**63)
    if event.schema_version != 1:
        arguments["schema_version"] = _integer(event.schema_version, "schema_version", 0, 2**31)
    if event.content_type is not None:
        arguments["content_type"] = _name(event.content_type, "content type")
        if _CONTROL.search(event.content_type):
            raise InvalidEvent("the content type contains a control character")
    if event.destination is not None:
        arguments["destination"] = _name(event.destination, "destination")
    if event.delay is not None:
        arguments["delay_us"] = _microseconds(event.delay)
    if event.available_at is not None:
        if event.delay is not None:
            raise InvalidEvent("the event has both delay and available_at; hint: set only one")
        if event.available_at.utcoffset() is None:
            raise InvalidEvent("available_at has no time zone; hint: use datetime.now(UTC) or set tzinfo")
        arguments["available_us"] = _microseconds(event.available_at - _EPOCH)
    if event.ordered is not None:
        arguments["ordered"] = bool(event.ordered)
    return arguments


def with_defaults(arguments: Arguments, payload_bytes_max: int) -> Arguments:
    """Does the rest of the work of `postbox.publish`, for the databases that lack that function."""
    binary = arguments.get("payload_binary")
    check_payload_size(len(binary or arguments.get("payload", "").encode()), payload_bytes_max)
    content_type = "application/json" if binary is None else "application/octet-stream"
    return {"event_id": _uuid7(), "schema_version": 1, "content_type": content_type, "headers": "{}", **arguments}


def check_payload_size(size: int, payload_bytes_max: int) -> None:
    if size > payload_bytes_max:
        raise PayloadTooLarge(
            f"the payload is {size} bytes, over the limit of {payload_bytes_max}; hint: store large content elsewhere "
            "and publish a reference to it"
        )


def id_text(value: Id, field: str) -> str:
    """Refuses other types, because every id of `None` would become the same text."""
    if isinstance(value, str):
        return checked_text(value, field)
    if type(value) is int or isinstance(value, UUID):
        return str(value)
    hint = "hint: pass a string, an integer or a UUID, and flush a new row to get its id"
    raise InvalidEvent(f"the {field} has the type {type(value).__name__}; {hint}")


def to_event_id(text: str) -> str:
    """Equals the SQL function `to_event_id`. Inboxes store the result, so this rule must never change."""
    bare = text[1:-1] if text.startswith("{") and text.endswith("}") else text
    if _UUID.fullmatch(bare):
        return str(UUID(bare))
    raw = bytearray(sha256(text.encode()).digest()[:16])
    raw[6] = 0x80 | raw[6] & 0x0F
    raw[8] = 0x80 | raw[8] & 0x3F
    return str(UUID(bytes=bytes(raw)))


def milliseconds(microseconds: int | None) -> int | None:
    """Rounds up, so that no event is early."""
    return None if microseconds is None else (microseconds + 999) // 1000


def checked_text(value: str, field: str) -> str:
    if type(value) is not str:
        if not isinstance(value, str):
            raise InvalidEvent(f"the {field} has the type {type(value).__name__}; hint: pass a string")
        value = str.__str__(value)  # a driver may send the name of an enum's member instead of its value
    if "\0" in value or (not value.isascii() and _SURROGATE.search(value)):
        raise InvalidEvent(f"the {field} contains a NUL byte or a lone surrogate; hint: remove or encode it")
    return value


def _name(value: str, field: str) -> str:
    if not value:
        raise InvalidEvent(f"the {field} is empty")
    return checked_text(value, field)


def _check_header(name: str, value: str) -> None:
    if not _HEADER_NAME.fullmatch(checked_text(name, "header name")):
        problem = "the name is not an HTTP token; hint: use ASCII letters, digits, `-`, `_` and `.`"
    elif _HEADER_RESERVED.fullmatch(name.lower().replace("-", "_")):
        problem = "the name is reserved by postbox; hint: choose another name"
    elif "\n" in checked_text(value, f"header {name!r}") or "\r" in value:
        problem = "the value contains a line break; hint: remove or encode it"
    else:
        return
    raise InvalidEvent(f"header {name!r} cannot be sent: {problem}")


def _integer(value: int, field: str, low: int, above: int) -> int:
    if type(value) is not int or not low <= value < above:
        raise InvalidEvent(f"{field} is {value!r}, but must be an integer from {low} to {above - 1}")
    return value


def _uuid(value: UUID | str) -> str:
    try:
        return str(UUID(str(value)))
    except ValueError:
        raise InvalidEvent(f"the event id {value!r} is not a UUID; hint: omit it to get a new one") from None


def _microseconds(span: timedelta) -> int:
    if span > _AVAILABLE_MAX:
        raise InvalidEvent("the event is delayed by thousands of years; hint: check the unit of the delay")
    return max(span // timedelta(microseconds=1), 0)


_uuid7_lock = threading.Lock()


def _uuid7() -> str:
    """Ids of one process increase, because MongoDB's relay sorts existing documents of the same time by them."""
    with _uuid7_lock:  # `uuid7` has no lock around its counter
        return str(uuid7())
