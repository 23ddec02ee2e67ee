"""Logs the handlers' failures, and summarizes repeats. The caller passes the time in.

Failures are similar if they share the event type, the error's class, the outcome, and the message apart from words with
digits. The first three in a minute are logged, and one line counts the rest when the minute or the worker ends.
Every line carries an exception, which error trackers need.
"""

import logging
import re
import traceback
from collections import Counter
from collections.abc import Sequence
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from postbox._event import ReceivedEvent
from postbox._inspection import printable

_WINDOW_S = 60.0
_LOGGED_MAX = 3
# From this many groups on, new ones ignore the message. From twice as many, they differ only in the outcome.
_GROUPS_MAX = 50
_TEXT_CHARS_MAX = 1_000

_log = logging.getLogger("postbox")


class Severity(Enum):
    NOTICE = auto()
    """No handler has failed, or the events run again one by one, which reports the failure. Logged as a warning."""
    FAILED = auto()
    DEAD = auto()


class _Key(NamedTuple):
    severity: Severity
    event_type: str = "*"
    error_class: str = ""
    pattern: str = ""


def name_of(events: Sequence[ReceivedEvent]) -> str:
    """How the log names the events of one handler call."""
    first = f"event {events[0].event_id}"
    return first if len(events) == 1 else f"{first}, the first of a list of {len(events)}"


class FailureLog:
    def __init__(self, consumer: str) -> None:
        name = consumer if re.fullmatch(r"\w[\w.-]*", consumer, re.ASCII) else "NAME"
        self._hint = f"hint: fix the cause, and run `postbox events retry --consumer {name}`"
        self._consumer = _one_line(consumer)
        self._counts: Counter[_Key] = Counter()
        self._last_unlogged: dict[_Key, tuple[str, BaseException]] = {}
        self._ends_at = inf

    def add(
        self, events: Sequence[ReceivedEvent], message: str, error: BaseException, severity: Severity, now: float
    ) -> None:
        event = events[0]
        self.tick(now)
        self._ends_at = min(self._ends_at, now + _WINDOW_S)

        message = _one_line(message)
        event_type = _one_line(event.event_type)
        pattern = "".join(word for word in message.split() if not re.search("[0-9]", word))
        key = self._bounded(_Key(severity, event_type, type(error).__name__, pattern))
        self._counts[key] += 1
        if self._counts[key] > _LOGGED_MAX:
            self._last_unlogged[key] = (message, error)
            return

        aggregate = _one_line(f"{event.aggregate_type}/{event.aggregate_id}")
        subject = f"{name_of(events)}, type {event_type}, aggregate {aggregate}, attempt {event.attempts + 1}"
        if severity is Severity.DEAD:
            message += f"; the event is dead; {self._hint}"
        self._write(severity, subject, message, error)

    def tick(self, now: float) -> None:
        """Writes the counts if the minute has ended."""
        if now >= self._ends_at:
            self.flush()

    def flush(self) -> None:
        for key, (last_message, error) in self._last_unlogged.items():
            message = f"{self._counts[key] - _LOGGED_MAX} more failures within a minute, the last with: {last_message}"
            if key.severity is Severity.DEAD:
                message += f"; their events are dead; {self._hint}"
            self._write(key.severity, f"type {key.event_type}", message, error)

        self._counts.clear()
        self._last_unlogged.clear()
        self._ends_at = inf

    def _bounded(self, key: _Key) -> _Key:
        if len(self._counts) >= _GROUPS_MAX and key not in self._counts:
            key = key._replace(pattern="")
        if len(self._counts) >= 2 * _GROUPS_MAX and key not in self._counts:
            key = _Key(key.severity)
        return key

    def _write(self, severity: Severity, subject: str, message: str, error: BaseException) -> None:
        level = logging.WARNING if severity is Severity.NOTICE else logging.ERROR
        if not _log.isEnabledFor(level):
            return

        values = (self._consumer, subject, message)
        record = _log.makeRecord(_log.name, level, __file__, 0, "consumer %s, %s: %s", values, None)
        error = printable(error)
        record.exc_info = (type(error), error, error.__traceback__)
        record.exc_text = _traceback_of(error)  # what formatters print
        _log.handle(record)


def _traceback_of(error: BaseException) -> str:
    """Has only the first line of each message, because drivers quote a row's values on the others."""
    lines: list[str] = []
    for entry in traceback.format_exception(error):
        entry_lines = entry.strip("\n").split("\n")
        is_frame = entry.lstrip(" |").startswith('File "')
        lines += entry_lines if is_frame else entry_lines[:1]

    # With an indent, no line looks like a record.
    return "\n".join(f"  {_one_line(line)}" for line in lines)


def _one_line(text: str) -> str:
    """Shortens a user's text, and keeps it from starting a log line of its own."""
    return re.sub(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]", " ", text[:_TEXT_CHARS_MAX])
