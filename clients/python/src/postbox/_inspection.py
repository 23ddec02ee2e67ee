"""Reads an application's errors, any of whose methods may fail. No function here raises an error."""

import traceback
from types import TracebackType
from typing import Any


class UnprintableError(Exception):
    """Stands for an error that logging or tracing could not print."""


def attribute(error: BaseException, name: str) -> object:
    try:
        return getattr(error, name)
    except Exception:  # a `__getattr__` that looks into a dictionary raises KeyError
        return None


def is_a(error: BaseException, cls: type[BaseException]) -> bool:
    """`isinstance` would also ask the error for its `__class__`."""
    return issubclass(type(error), cls)


def cause_of(error: BaseException) -> BaseException | None:
    cause: BaseException | None = _stored(error, "__cause__")
    return cause


def traceback_of(error: BaseException) -> TracebackType | None:
    found: TracebackType | None = _stored(error, "__traceback__")
    return found


def _stored(error: BaseException, name: str) -> Any:
    """The interpreter's own value, even if the error's class has a property of that name."""
    return vars(BaseException)[name].__get__(error)


def message_of(error: BaseException) -> str:
    """If the error's own `__str__` fails, its arguments usually still tell what has happened."""
    for to_text in [str, BaseException.__str__]:
        try:
            return to_text(error)
        except Exception:
            continue
    return "the error cannot be printed"


def describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {message_of(error)}"


def printable(error: BaseException) -> BaseException:
    """The error itself if a log handler or a tracer can print it, and otherwise a substitute with its frames."""
    try:
        str(error)
        repr(error)
        traceback.format_exception(error)
        if error:  # logging ignores an error that is false
            return error
    except Exception:
        pass

    return UnprintableError(describe(error)).with_traceback(traceback_of(error))
