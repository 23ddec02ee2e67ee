"""The library's exceptions."""

from datetime import timedelta

_DELAY_MAX = timedelta(days=30)


class PostboxError(Exception):
    """The base class of postbox's errors. Roll the transaction back.

    If the database raised the error, `sqlstate` is its code and `__cause__` is the driver's exception. Database errors
    that are not postbox's own, such as deadlocks, reach you unchanged.
    """

    def __init__(self, message: str, sqlstate: str | None = None) -> None:
        super().__init__(message)
        self.sqlstate = sqlstate


class NotInTransaction(PostboxError):
    """The call got a pool, an engine, or a connection that has not begun a transaction."""


class InvalidEvent(PostboxError):
    """A field or header of the event is invalid, or the payload does not fit its type."""


class PayloadTooLarge(PostboxError):
    """The payload exceeds the size limit."""


class SequenceConflict(PostboxError):
    """Another event of the aggregate already has this sequence number, or a greater one is published."""


class InvalidId(PostboxError):
    """The inbox got an empty event id, or a sequence number below 1."""


class NotInstalled(PostboxError):
    """postbox's schema, or the part that the call needs, is missing or outdated."""


class BadMessage(PostboxError):
    """The message has no event id, or its envelope is malformed."""


class BadSignature(PostboxError):
    """The webhook's signature is missing, wrong or too old."""


class PermanentError(Exception):
    """Raise this in a handler to roll back and make the event dead at once, because no retry could succeed."""


class TryLater(Exception):
    """Raise this in a handler to roll back and get the event again after `delay`, at most 30 days.

    It uses no attempt. Only this event and the later events of its aggregate wait, even in a batch. If no event can
    succeed, as in an outage of a service that the handler calls, raise `PauseConsumer` instead.
    """

    def __init__(self, delay: timedelta, reason: str = "the handler asked to try later") -> None:
        super().__init__(reason)
        self.delay = min(max(delay, timedelta(0)), _DELAY_MAX)


class PauseConsumer(Exception):
    """Raise this in a handler to roll back and pause all workers of the consumer for `delay`, at most 30 days.

        raise postbox.PauseConsumer(timedelta(seconds=30), "the mail server is down")

    The event uses no attempt, and handlers that are already running finish. `postbox status` shows `reason` to
    operators, and `postbox resume NAME` ends the pause early.
    """

    def __init__(self, delay: timedelta, reason: str) -> None:
        super().__init__(reason)
        self.delay = min(max(delay, timedelta(0)), _DELAY_MAX)
