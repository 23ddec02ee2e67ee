"""Selects the statements for an executor's database."""

from typing import Any, Protocol

from postbox import _mysql, _postgres, _sqlite
from postbox._arguments import Arguments
from postbox._executor import Dialect, Executor


class _Statements(Protocol):
    """`key` is the consumer, the aggregate type and the aggregate id."""

    async def publish(
        self, db: Executor, schema: str, events: list[Arguments], payload_bytes_max: int
    ) -> list[str]: ...
    async def next_seq(self, db: Executor, schema: str, aggregate: tuple[str, str]) -> Any: ...
    async def once(self, db: Executor, schema: str, consumer: str, event_id: str) -> Any: ...
    async def in_order(self, db: Executor, schema: str, key: tuple[str, str, str], seq: int, event_id: str) -> Any: ...
    async def newer(self, db: Executor, schema: str, key: tuple[str, str, str], seq: int) -> Any: ...


STATEMENTS: dict[Dialect, _Statements] = {"postgres": _postgres, "mysql": _mysql, "sqlite": _sqlite}


def require_postgres(dialect: str, feature: str) -> None:
    if dialect not in ("postgres", "postgresql"):
        raise TypeError(f"{feature} needs PostgreSQL, but the database is {dialect}")
