"""Decodes postbox's four envelopes, as brokers and webhooks spell them."""

import json
import re
from base64 import b64decode
from urllib.parse import unquote

from postbox._errors import BadMessage
from postbox._event import ReceivedEvent
from postbox._headers import Headers, pairs_of, text_of
from postbox._json import SCANNER

# These headers become fields of the event. Webhooks spell them with dashes, and frameworks change their case.
_FIELD = re.compile(
    r"(event[-_](id|type)|aggregate[-_](type|id|seq)|schema[-_]version|content[-_]type|tombstone|id)", re.IGNORECASE
)
_CE_FIELDS = ["id", "type", "source", "subject", "sequence", "schemaversion", "datacontenttype", "specversion"]
_STRUCTURED = "application/cloudevents+json"
_SEPARATOR = re.compile(r"[\s:,]*")


def decode(headers: Headers, body: bytes | str | None, key: bytes | str | None = None) -> ReceivedEvent:
    """Decodes a broker's message or a webhook's request. `key` is Kafka's message key.

    `headers` is a mapping or a list of pairs, of text or bytes. The result's `headers` are those that did not become a
    field. Raises `BadMessage` if the message has no event id, or a malformed envelope.
    """
    try:
        return _decode(_as_sent(list(pairs_of(headers))), body.encode() if isinstance(body, str) else body, key)
    except (ValueError, RecursionError) as error:
        raise BadMessage(f"cannot decode the message: {error}") from error


def _as_sent(pairs: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """A webhook's headers are UTF-8, but WSGI and Starlette read them as Latin-1."""

    def repaired(value: str) -> str:
        try:
            return value.encode("latin-1").decode()
        except UnicodeError:
            return value

    is_webhook = any(name.lower() == "webhook-id" for name, _ in pairs)
    return [(name, repaired(value)) for name, value in pairs] if is_webhook else pairs


def _decode(pairs: list[tuple[str, str]], body: bytes | None, key: bytes | str | None) -> ReceivedEvent:
    # Where messages have keys, postbox packs nothing, and these names would be the application's.
    if key is None:
        pairs, body = _unpack(pairs, body)
    fields, others = _sort(pairs)
    if fields.pop("tombstone", None) == "true" and not body:
        body = None
    if _is_structured(fields, body):
        body = _open_cloudevent(fields, body or b"")

    def take(*names: str) -> str | None:
        return next((fields.pop(name) for name in names if name in fields), None)

    # A webhook's signature covers no other header. Under another id, a copy of the request would count as new.
    signed = [value for name, value in pairs if name.lower() == "webhook-id" and key is None]
    event_id = take("event_id", "ce_id", "id") or next(iter(signed), None)
    if any(value != event_id for value in signed):
        raise ValueError("its header webhook-id differs from its event id")
    if not event_id or event_id.isspace():
        raise ValueError("it has no event id; hint: pass all of the message's headers")
    aggregate_type = take("aggregate_type")
    if aggregate_type is None:
        source = take("ce_source") or ""
        aggregate_type = unquote(source[1:]) if source.startswith("/") else source
    event_type = take("event_type", "ce_type") or ""
    aggregate_id = (take("aggregate_id", "ce_subject") or "") if key is None else text_of(key)
    seq = _number(take("aggregate_seq"), take("ce_sequence"), 64)
    version = _number(take("schema_version"), take("ce_schemaversion"), 32)
    content_type = take("content_type", "ce_datacontenttype", "content-type") or "application/json"
    for name in ["content-type", *(f"ce_{name}" for name in _CE_FIELDS)]:
        fields.pop(name, None)
    if fields.get("id") == event_id:
        del fields["id"]
    return ReceivedEvent(
        event_id=event_id,
        event_type=event_type,
        aggregate_type=aggregate_type,
        aggregate_id=aggregate_id,
        aggregate_seq=seq,
        schema_version=1 if version is None else version,
        content_type=content_type,
        headers=fields | others,
        payload=body,
    )


def _unpack(pairs: list[tuple[str, str]], body: bytes | None) -> tuple[list[tuple[str, str]], bytes | None]:
    """Undoes postbox's packing for brokers that limit their headers, or that carry only text."""
    named = dict(pairs)
    packed = json.loads(named.get("postbox_headers", "{}"))
    if not isinstance(packed, dict):
        raise ValueError("its header postbox_headers is not an object")
    match named.get("postbox_encoding"):
        case None:
            pass
        case "empty":
            body = b""
        case "base64":
            body = b64decode(body or b"", validate=True)
        case _:
            raise ValueError("its header postbox_encoding is unknown to this release")
    rest = [pair for pair in pairs if pair[0] not in ("postbox_headers", "postbox_encoding")]
    return [*pairs_of(packed), *rest], body


def _sort(pairs: list[tuple[str, str]]) -> tuple[dict[str, str], dict[str, str]]:
    """Separates postbox's headers, under their names on Kafka, from the others. The first value of a name counts."""
    fields: dict[str, str] = {}
    others: dict[str, str] = {}
    is_webhook = any(name.lower() == "aggregate-type" for name, _ in pairs)
    for name, value in pairs:
        lowered = name.lower()
        if lowered.startswith("ce-") or (lowered == "aggregate-id" and is_webhook):
            fields.setdefault(lowered.replace("-", "_"), unquote(value))
        elif lowered == "content-type" or lowered.startswith("ce_"):
            fields.setdefault(lowered, value)
        elif _FIELD.fullmatch(name) and lowered != "aggregate-id":
            fields.setdefault(lowered.replace("-", "_"), value)
        else:
            others.setdefault(name, value)
    return fields, others


def _is_structured(fields: dict[str, str], body: bytes | None) -> bool:
    if "ce_id" in fields or "event_id" in fields:
        return False
    if fields.get("content-type", "").startswith(_STRUCTURED):
        return True
    # Where a broker has no content type, only the document itself tells.
    return "id" not in fields and body is not None and body.lstrip().startswith(b"{") and b'"specversion"' in body


def _open_cloudevent(fields: dict[str, str], body: bytes) -> bytes | None:
    """Adds the document's attributes to `fields`, and returns its data."""
    members = _members(body.decode())
    if "specversion" not in members:
        raise ValueError("it has no event id, and is not a CloudEvent")
    data, binary = members.pop("data", None), members.pop("data_base64", None)
    fields.pop("content-type", None)
    fields.update({f"ce_{name}": _unquoted(value) for name, value in members.items() if value != "null"})
    if data is not None:
        return (data if "json" in fields.get("ce_datacontenttype", "json").lower() else _unquoted(data)).encode()
    return None if binary is None else b64decode(_unquoted(binary), validate=True)


def _members(document: str) -> dict[str, str]:
    """The members of a JSON object as their original text, so that the payload keeps its bytes."""
    if not isinstance(SCANNER.decode(document), dict):
        raise ValueError("it is declared as a CloudEvent, but is not a JSON object")

    def skip(at: int) -> int:
        match = _SEPARATOR.match(document, at)
        return match.end() if match else at

    members = {}
    at = skip(document.index("{") + 1)
    while document[at] != "}":
        name, at = SCANNER.raw_decode(document, at)
        start = skip(at)
        _, at = SCANNER.raw_decode(document, start)
        members[name] = document[start:at]
        at = skip(at)
    return members


def _unquoted(value: str) -> str:
    return str(json.loads(value)) if value.startswith('"') else value


def _number(own: str | None, extension: str | None, bits: int) -> int | None:
    """CloudEvents allows any text in an extension, so only postbox's own header must be a number."""
    text = (extension or "") if own is None else own
    if re.fullmatch(r"-?[0-9]{1,19}", text.strip()) and -(2 ** (bits - 1)) <= int(text) < 2 ** (bits - 1):
        return int(text)
    if own is not None:
        raise ValueError("its aggregate_seq or schema_version is not a whole number")
    return None
