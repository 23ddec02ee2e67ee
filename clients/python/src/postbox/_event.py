"""Events as a publisher writes them, and as a consumer receives them."""

import inspect
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime, timedelta
from operator import attrgetter
from typing import Any, NamedTuple, Self, TypedDict, Unpack
from uuid import UUID

from postbox import _codec, _json
from postbox._errors import InvalidEvent

Id = str | int | UUID


class Declaration(NamedTuple):
    event_type: str
    aggregate_type: str
    aggregate_id: attrgetter[Id]
    schema_version: int


class TypedEvent:
    """The base class of a dataclass, Pydantic model or SQLModel that is an event. Its fields are the JSON payload.

        @dataclass
        class OrderPlaced(postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
            id: int
            total: Decimal

    `aggregate_id` names the field or property that holds the aggregate's id. `schema_version` is 1 by default. A
    subclass does not inherit these keywords, and a class without them can be the base of several events.
    """

    __slots__ = ()

    def __init_subclass__(
        cls,
        *,
        event_type: str = "",
        aggregate_type: str = "",
        aggregate_id: str = "",
        schema_version: int = 1,
        **others: Any,
    ) -> None:
        super().__init_subclass__(**others)

        written = _class_keywords(cls)
        event_type = event_type or written.get("event_type", "")
        aggregate_type = aggregate_type or written.get("aggregate_type", "")
        aggregate_id = aggregate_id or written.get("aggregate_id", "")
        schema_version = written.get("schema_version", 1) if schema_version == 1 else schema_version

        if event_type and aggregate_type and aggregate_id:
            declaration = Declaration(event_type, aggregate_type, attrgetter(aggregate_id), schema_version)
            type.__setattr__(cls, "__postbox__", declaration)
        elif event_type or aggregate_type or aggregate_id or schema_version != 1:
            raise TypeError(f"{cls.__name__} needs all of the keywords event_type, aggregate_type and aggregate_id")


def _class_keywords(cls: type) -> Mapping[str, Any]:
    """The keywords of the class statement that is creating `cls`, as its metaclass got them.

    SQLModel's metaclass passes only its own keywords on to `__init_subclass__`, and has no hook for the others.
    """
    code = getattr(type(cls).__new__, "__code__", None)
    frame = inspect.currentframe() if code else None
    while frame is not None and frame.f_code is not code:
        frame = frame.f_back

    if frame is None:
        return {}
    arguments = inspect.getargvalues(frame)
    return dict(arguments.locals[arguments.keywords]) if arguments.keywords else {}


def declaration_of(cls: type) -> Declaration:
    declaration: Declaration | None = cls.__dict__.get("__postbox__")
    if declaration is None:
        raise TypeError(
            f"{cls.__name__} is not an event; hint: derive it from postbox.TypedEvent, with the keywords event_type, "
            "aggregate_type and aggregate_id"
        )
    return declaration


class _Options(TypedDict, total=False):
    headers: Mapping[str, str] | None
    event_id: UUID | str | None
    aggregate_seq: int | None
    content_type: str | None
    destination: str | None
    delay: timedelta | None
    available_at: datetime | None
    ordered: bool | None


@dataclass(slots=True)
class Event:
    """An event to publish: `Event("order", 42, "order.placed", {"total": 10})`.

    Set at most one of `payload`, `json_text` and `binary`. An event with none of them is a tombstone.
    """

    aggregate_type: str
    aggregate_id: Id
    event_type: str
    payload: object = field(default=None, repr=False)
    """Dictionaries, lists, strings, numbers and booleans, which are written as JSON."""
    _: KW_ONLY
    json_text: str | None = field(default=None, repr=False)
    """JSON that is stored byte for byte."""
    binary: bytes | None = field(default=None, repr=False)
    """A payload in another format."""
    headers: Mapping[str, str] | None = field(default=None, repr=False)
    """Message headers. They win over the active trace context and correlation id."""
    event_id: UUID | str | None = None
    """The UUID that consumers deduplicate by. The default is a new UUIDv7 for each call of `publish`."""
    aggregate_seq: int | None = None
    """The aggregate's version, which must increase with each event."""
    schema_version: int = 1
    content_type: str | None = None
    """The default is `application/json`, or `application/octet-stream` with `binary`."""
    destination: str | None = None
    """A topic or other destination, which overrides the relay's routes."""
    delay: timedelta | None = None
    """Delays delivery, on the database's clock. On MongoDB, the delay counts from this host's clock."""
    available_at: datetime | None = None
    """The earliest delivery time, with a time zone. An alternative to `delay`."""
    ordered: bool | None = None
    """Whether to lock the aggregate until the transaction ends. By default, only MySQL locks it.

    On PostgreSQL, set `True` if writers do not update the aggregate's row. On MySQL, set `False` for a busy aggregate
    whose events need no order.
    """

    @classmethod
    def of(cls, event: TypedEvent, **options: Unpack[_Options]) -> Self:
        """Adds options to a typed event: `Event.of(OrderPlaced(42, 10), delay=timedelta(minutes=5))`.

        Raises `InvalidEvent` if a field's value would not be read back as it is.
        """
        event_type, aggregate_type, aggregate_id, version = declaration_of(type(event))
        text = _codec.dumps(event)
        return cls(aggregate_type, aggregate_id(event), event_type, json_text=text, schema_version=version, **options)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReceivedEvent:
    """An event from the receive queue, from `decode` or from a test helper. Text that the message lacks is empty."""

    event_id: str
    """The same for every delivery. Use it as the idempotency key of external calls, which a rollback does not undo."""
    event_type: str = ""
    aggregate_type: str = ""
    aggregate_id: str = ""
    aggregate_seq: int | None = None
    schema_version: int = 1
    content_type: str = "application/json"
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    payload: bytes | None = field(default=None, repr=False)
    """`None` for a tombstone."""
    topic: str = ""
    """Where the receiver read the event. Only a worker sets it."""
    attempts: int = 0
    """The number of earlier attempts that failed. Only a worker sets it."""
    published_at: datetime = field(default_factory=lambda: datetime.now(UTC), compare=False)
    """When the event was written to the outbox, in UTC. For a broker's message, it is the message's time or arrival.

    Only a worker and the test helpers set it. The default is the present time, so `==` ignores this field.
    """
    is_backfill: bool = False
    """Whether a backfill or a rebuild has queued the event from the outbox's history. Only a worker sets it."""

    def json(self) -> Any:
        """Parses the payload, or returns `None` for a tombstone. Raises `InvalidEvent` if it is not JSON."""
        return None if self.payload is None else _json.loads(self.payload)

    def typed[E: TypedEvent](self, cls: type[E]) -> E:
        """Reads the payload as `cls`. Raises `InvalidEvent` if the type, schema version or payload does not fit."""
        declared = declaration_of(cls)
        if (self.event_type, self.schema_version) != (declared.event_type, declared.schema_version):
            raise InvalidEvent(
                f"the event is {self.event_type!r} version {self.schema_version}, but {cls.__name__} is "
                f"{declared.event_type!r} version {declared.schema_version}"
            )
        return _codec.loads(cls, b"null" if self.payload is None else self.payload)
