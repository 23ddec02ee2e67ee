"""Reads the headers of a message in the forms that broker clients and web frameworks use."""

from collections.abc import Iterable, Iterator
from typing import Any, Protocol


class _HasItems(Protocol):
    def items(self) -> Iterable[tuple[Any, Any]]: ...


Headers = _HasItems | Iterable[tuple[Any, Any]] | None
"""A mapping or a list of pairs, of text or bytes."""


def text_of(value: object) -> str:
    """Bytes that are not UTF-8 are escaped, as in `a\\xff`."""
    return value.decode(errors="backslashreplace") if isinstance(value, bytes | bytearray) else str(value)


def pairs_of(headers: Headers) -> Iterator[tuple[str, str]]:
    if headers is None:
        return
    for name, value in headers.items() if hasattr(headers, "items") else headers:
        if value is not None:
            yield text_of(name), text_of(value)
