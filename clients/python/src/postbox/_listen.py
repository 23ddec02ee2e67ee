"""Waits for the queue's notifications on a worker's own connection, so that listening needs no further one."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from postbox._database import Link, Listener

_CHANNEL = "postbox_queue"


@asynccontextmanager
async def listening(link: Link[Any], consumer: str) -> AsyncIterator[Listener | None]:
    """Yields `None` if the driver cannot listen. Stops at the end, because a pool may reuse the connection."""
    connection = link.driver_connection()
    if hasattr(connection, "add_listener"):
        async with _asyncpg(connection, consumer) as listener:
            yield listener
    elif hasattr(connection, "pgconn"):
        await _execute(link, f"LISTEN {_CHANNEL}")
        try:
            yield _psycopg(connection, consumer, link.is_async)
        finally:
            with suppress(Exception):  # a broken connection has stopped listening
                await _execute(link, f"UNLISTEN {_CHANNEL}")
    else:
        yield None


async def _execute(link: Link[Any], sql: str) -> None:
    async with link.own_transaction() as db:
        await db.execute(sql, ())


def _psycopg(connection: Any, consumer: str, is_async: bool) -> Listener:
    async def heard(timeout_s: float) -> bool:
        notifies = connection.notifies(timeout=timeout_s, stop_after=1)
        received = [one async for one in notifies] if is_async else list(notifies)
        return any(one.payload == consumer for one in received)

    return heard


@asynccontextmanager
async def _asyncpg(connection: Any, consumer: str) -> AsyncIterator[Listener]:
    arrived = asyncio.Event()

    def notice(_connection: object, _pid: int, _channel: str, payload: str) -> None:
        if payload == consumer:
            arrived.set()

    async def heard(timeout_s: float) -> bool:
        if timeout_s:
            with suppress(TimeoutError):
                await asyncio.wait_for(arrived.wait(), timeout_s)
        result = arrived.is_set()
        arrived.clear()
        return result

    await connection.add_listener(_CHANNEL, notice)
    try:
        yield heard
    finally:
        with suppress(Exception):  # a broken connection has stopped listening
            await connection.remove_listener(_CHANNEL, notice)
