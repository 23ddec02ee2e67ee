"""The one interface between the library's statements and the drivers.

All logic that runs statements is written once, as coroutines. With a blocking driver they never suspend, so the
blocking API runs them with `run_blocking` and needs no event loop.
"""

import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from itertools import count
from typing import Any, Literal

from postbox import _beside
from postbox._sqlstate import typed_error

Dialect = Literal["postgres", "mysql", "sqlite"]
Placeholder = Literal["%s", "?", "$1"]
Rows = Sequence[Sequence[Any]]


class Executor(ABC):
    """Runs statements in one transaction of a driver."""

    dialect: Dialect = "postgres"
    placeholder: Placeholder = "%s"
    connection: Any

    @property
    def driver(self) -> Any:
        """The connection below any ORM."""
        return self.connection

    @abstractmethod
    async def execute(self, sql: str, values: Sequence[object]) -> tuple[Rows, int]:
        """Returns the rows, and on MySQL and SQLite the number of changed rows."""

    def publishing(self) -> AbstractContextManager[None]:
        """The statements that write events run in this block."""
        return nullcontext()

    def after_publish(self) -> None:  # noqa: B027 (most drivers need nothing)
        """Called once the transaction has events."""

    async def run(
        self, schema: str, part: str, template: str, values: Sequence[object] = (), checks_sequence: bool = False
    ) -> tuple[Rows, int]:
        """Runs a statement of the schema's `part`. In `template`, `?` is a value and `@name` an object of postbox."""
        watch = _beside.current()
        if watch and part in ("outbox", "inbox", "audit") and not watch.owns(self.driver):
            watch.report()

        sql = render(template, schema, self.dialect, self.placeholder)
        return await with_typed_errors(self.execute(sql, values), part, checks_sequence)


async def with_typed_errors[T](statement: Awaitable[T], part: str, checks_sequence: bool = False) -> T:
    """Awaits a statement of the schema's `part`, and replaces the driver's error if it is one of postbox's."""
    try:
        return await statement
    except Exception as error:
        if typed := typed_error(error, part, checks_sequence):
            raise typed from error
        raise


@lru_cache(maxsize=1024)
def render(template: str, schema: str, dialect: Dialect, placeholder: Placeholder) -> str:
    numbers = count(1)
    quote = "`" if dialect == "mysql" else '"'
    escaped = schema.replace(quote, quote * 2).replace("%", "%%" if placeholder == "%s" else "%")

    def replace(match: re.Match[str]) -> str:
        if match[0] == "?":
            return f"${next(numbers)}" if placeholder == "$1" else placeholder
        return f'"{escaped}_{match[1]}"' if dialect == "sqlite" else f"{quote}{escaped}{quote}.{match[1]}"

    return re.sub(r"\?|@(\w+)", replace, template)


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise RuntimeError("a blocking call reached an async driver; hint: use postbox's classes that start with Async")
