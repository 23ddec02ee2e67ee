"""Decides what an error means for a lease, and for the worker."""

from dataclasses import dataclass
from typing import Literal

from postbox._errors import PermanentError, PostboxError, TryLater
from postbox._sqlstate import causes, is_conflict, is_rolled_back, sqlstate

# The wait after a failure that is not the event's fault.
CONFLICT_DELAY_S = 0.02
# The queue keeps no more of an error.
_REASON_CHARS_MAX = 4_000
# The modules whose errors report on the database or the network.
_DRIVERS = (
    "MySQLdb",
    "asyncio",
    "asyncmy",
    "asyncpg",
    "django.db",
    "mariadb",
    "mysql",
    "pg8000",
    "psycopg",
    "pymysql",
    "sqlalchemy",
)


class Unhandled(LookupError):
    """No handler takes the event's type and version."""


@dataclass(frozen=True)
class Outcome:
    kind: Literal["failed", "deferred", "dead", "unhandled", "ended"]
    reason: str
    delay_s: float = 0.0


def reason_of(error: BaseException) -> str:
    try:
        text = str(error) if isinstance(error, TryLater | Unhandled) else f"{type(error).__name__}: {error}"
    except Exception:  # the error's own `__str__` has failed
        text = type(error).__name__
    return text[:_REASON_CHARS_MAX].replace("\0", "\\0").encode(errors="backslashreplace").decode()


def outcome_of(error: BaseException, has_ended: bool) -> Outcome:
    reason = reason_of(error)
    if has_ended:
        return Outcome("ended", reason)
    if is_rolled_back(error) or is_conflict(error) or _is_stale(error):
        return Outcome("deferred", reason, CONFLICT_DELAY_S)

    match error:
        case TryLater():
            return Outcome("deferred", reason, error.delay.total_seconds())
        case PermanentError():
            return Outcome("dead", reason)
        case Unhandled():
            return Outcome("unhandled", reason)
    return Outcome("failed", reason)


def _is_stale(error: BaseException) -> bool:
    """Whether SQLAlchemy's optimistic lock has failed."""
    names = [(type(cause).__module__, type(cause).__name__) for cause in causes(error)]
    return ("sqlalchemy.orm.exc", "StaleDataError") in names


def is_fatal(error: Exception) -> bool:
    """Whether an error of the worker's own statements would recur, however long the worker waits."""
    if sqlstate(error) == "PB009":  # only this lease has ended
        return False
    if isinstance(error, PostboxError) or sqlstate(error).startswith(("42", "3F")):  # a missing object or privilege
        return True

    chain = [*causes(error), *causes(error.__context__)]
    return not any(isinstance(cause, OSError) or type(cause).__module__.startswith(_DRIVERS) for cause in chain)
