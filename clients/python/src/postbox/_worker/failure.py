"""Describes an error to the database, which decides its lease's outcome, and recognises those that end the worker."""

import traceback
from collections import Counter
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from postbox._errors import PauseConsumer, PermanentError, PostboxError, TryLater
from postbox._inspection import attribute, describe, is_a, message_of, traceback_of
from postbox._sqlstate import causes, mysql_number, sqlstate

# The queue keeps no more of an error to which it adds a note.
_REASON_CHARS_MAX = 3_700
_FRAMES_CHARS_MAX = 2_700
# Keeps a deep library from displacing the application's frames.
_FRAMES_PER_PACKAGE_MAX = 3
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


Kind = Literal["not_begun", "ended", "pause", "later", "stale", "permanent", "unhandled", "error", "external"]


@dataclass(frozen=True)
class Failure:
    error: BaseException
    kind: Kind
    reason: str
    code: str
    number: int
    delay_s: float


@dataclass(frozen=True)
class Verdict:
    outcome: str
    note: str | None = None
    is_dead: bool = False


def reason_of(error: BaseException) -> str:
    """The text that the queue stores: the message, shortened to leave room for the frames."""
    has_delay = _delay_of(error) is not None
    text = message_of(error) if has_delay or is_a(error, Unhandled) else describe(error)

    frames = "" if has_delay else _storable(_frames_of(error))
    return _storable(text)[: _REASON_CHARS_MAX - len(frames)] + frames


def _frames_of(error: BaseException) -> str:
    """The innermost frames of each package but postbox. The innermost comes last, as in a traceback."""
    text = ""
    counts: Counter[str] = Counter()

    for frame, number in reversed(list(traceback.walk_tb(traceback_of(error)))):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        counts[package] += 1
        is_wanted = package not in ("postbox", "contextlib") and counts[package] <= _FRAMES_PER_PACKAGE_MAX

        line = f'\n  File "{frame.f_code.co_filename}", line {number}, in {frame.f_code.co_name}'
        if is_wanted and len(line) + len(text) <= _FRAMES_CHARS_MAX:
            text = line + text
    return text


def _storable(text: str) -> str:
    return text[:_REASON_CHARS_MAX].replace("\0", "\\0").encode(errors="backslashreplace").decode()


def failure_of(error: BaseException, kind: Kind | None = None, has_transaction: bool = True) -> Failure:
    return Failure(
        error=error,
        kind=kind or _kind_of(error, has_transaction),
        reason=reason_of(error),
        code=sqlstate(error) if has_transaction else "",
        number=mysql_number(error) if has_transaction else 0,
        delay_s=(_delay_of(error) or timedelta(0)).total_seconds(),
    )


def is_pause(error: BaseException) -> bool:
    return is_a(error, PauseConsumer) and _delay_of(error) is not None


def _delay_of(error: BaseException) -> timedelta | None:
    """An error of a subclass that has set no delay is an ordinary failure. It would otherwise repeat for ever."""
    delay = attribute(error, "delay") if is_a(error, TryLater) or is_a(error, PauseConsumer) else None
    return delay if isinstance(delay, timedelta) else None


def _kind_of(error: BaseException, has_transaction: bool) -> Kind:
    if is_pause(error):
        return "pause"
    if _delay_of(error) is not None:
        return "later"
    if has_transaction and _is_stale(error):
        return "stale"
    if is_a(error, PermanentError):
        return "permanent"
    if is_a(error, Unhandled):
        return "unhandled"
    return "error" if has_transaction else "external"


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
