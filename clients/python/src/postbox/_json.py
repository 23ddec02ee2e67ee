"""Strict JSON. Python's module would read and write NaN and infinity, which no other consumer can parse."""

import json
from collections.abc import Callable
from functools import cache
from typing import Any, NoReturn

from postbox._errors import InvalidEvent

_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not JSON")


# Checks only the syntax, so that it accepts numbers of any size.
SCANNER = json.JSONDecoder(parse_constant=_refuse, parse_float=str, parse_int=str)


def dumps(value: object) -> str:
    try:
        return _encode(value)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidEvent(f"the value cannot be written as JSON: {error}") from error


@cache
def _decoder(parse_float: Callable[[str], object]) -> json.JSONDecoder:
    """`json.loads` would build a decoder for each call, which takes longer than reading a small payload."""
    return json.JSONDecoder(parse_constant=_refuse, parse_float=parse_float)


def loads(text: str | bytes, parse_float: Callable[[str], object] = float) -> Any:
    try:
        if not isinstance(text, str):
            text = text.decode(json.detect_encoding(text), "surrogatepass")  # as in `json.loads`
        return _decoder(parse_float).decode(text)
    except (ValueError, ArithmeticError, RecursionError) as error:
        raise InvalidEvent(f"the payload is not valid JSON: {error}") from error


def check(text: str) -> None:
    try:
        SCANNER.decode(text)
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidEvent(f"the payload is not valid JSON: {error}") from error
