"""The handler of `script`, which misuses its transaction in the ways that each adapter offers."""

import asyncio
import os
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from datetime import UTC, datetime, timedelta
from typing import Any

import postbox
from adapters import Adapter
from coroutines import entered, finish, result_of

LATE_S = 0.3
FILE_CHECK_S = 0.1
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)

tenant: ContextVar[str] = ContextVar("tenant")


def log(line: str) -> None:
    os.write(2, f"{line}\n".encode())


class Undo(Exception):
    """Rolls a nested transaction back."""


class Script:
    def __init__(self, adapter: Adapter, outbox: Any) -> None:
        self.adapter = adapter
        self.outbox = outbox
        self.tasks: list[asyncio.Task[None]] = []

    async def run(self, tx: Any, event: postbox.ReceivedEvent) -> None:
        for line in event.json():
            command, _, sql = line.partition(" ")
            if command == "describe":
                await self.describe(tx, event)
            elif command != "first":
                await self.obey(tx, command, sql)
            elif event.attempts:
                return

    async def call(self, event: postbox.ReceivedEvent) -> None:
        log(f"call {event.event_id};")
        await self.run(None, event)

    async def obey(self, tx: Any, command: str, sql: str) -> None:
        match command:
            case "sql":
                await self.execute(tx, sql)
            case "swallow":
                with suppress(Exception):
                    await self.execute(tx, sql)
            case "commit" | "rollback":
                await result_of(getattr(tx, command)() if hasattr(tx, command) else self.execute(tx, command))
            case "nest" | "undo":
                with suppress(Undo):
                    async with entered(self.nested(tx)):
                        await self.execute(tx, sql)
                        if command == "undo":
                            raise Undo
            case "serializable":
                await self.serializable(tx, sql)
            case "late" if self.adapter.is_async:
                self.tasks.append(asyncio.create_task(self.late(tx, sql)))
            case "late":
                threading.Timer(LATE_S, finish, [self.late(tx, sql)]).start()
            case "hang":
                while True:
                    await self.wait(threading.Event())
            case "wait":
                await self.wait(postbox.cancellation())
                log("handler cancelled")
                raise RuntimeError("it was cancelled")
            case "until":
                sleep = asyncio.sleep if self.adapter.is_async else time.sleep
                while not os.path.exists(sql):
                    await result_of(sleep(FILE_CHECK_S))
            case "later":
                raise postbox.TryLater(timedelta(seconds=float(sql)))
            case "pause":
                raise postbox.PauseConsumer(timedelta(seconds=float(sql)), "it is down")
            case "publish":
                await self.publish(tx, sql)
            case "elsewhere" if self.adapter.is_async:
                await self.publish_elsewhere(sql)
            case "elsewhere":
                with ThreadPoolExecutor() as threads:  # Django has one connection for each thread
                    threads.submit(copy_context().run, finish, self.publish_elsewhere(sql)).result()
            case "exit":
                sys.exit()
            case "tenant":
                await self.execute(tx, f"INSERT INTO effect (detail) VALUES ('{tenant.get()}')")
                tenant.set(sql)
            case "fail":
                raise RuntimeError("it failed")
            case "permanent":
                raise postbox.PermanentError("it failed")
            case _:
                raise ValueError(f"unknown command {command}")

    async def execute(self, tx: Any, sql: str) -> None:
        await result_of(self.adapter.execute(tx, sql))

    async def describe(self, tx: Any, event: postbox.ReceivedEvent) -> None:
        published_ms = (event.published_at - EPOCH) // timedelta(milliseconds=1)
        detail = f"{published_ms} {str(event.is_backfill).lower()}"
        await self.execute(tx, f"INSERT INTO effect (event_id, detail) VALUES ('{event.event_id}', '{detail}')")

    async def publish(self, tx: Any, aggregate_id: str) -> None:
        seq = await result_of(self.outbox.next_seq(tx, "script", aggregate_id))
        await result_of(self.outbox.publish(tx, postbox.Event("script", aggregate_id, "forwarded", aggregate_seq=seq)))

    async def publish_elsewhere(self, aggregate_id: str) -> None:
        with postbox.outside_transaction():
            async with entered(self.adapter.transaction()) as other:
                await self.publish(other, aggregate_id)

    def nested(self, tx: Any) -> Any:
        if hasattr(tx, "begin_nested"):
            return tx.begin_nested()
        if hasattr(tx, "in_atomic_block"):
            from django.db.transaction import atomic

            return atomic()
        return tx.transaction() if hasattr(tx, "transaction") else self.savepoint(tx)

    @contextmanager
    def savepoint(self, tx: Any) -> Iterator[None]:
        self.adapter.execute(tx, "SAVEPOINT nested")
        try:
            yield
        except Undo:
            self.adapter.execute(tx, "ROLLBACK TO SAVEPOINT nested")

    async def serializable(self, tx: Any, sql: str) -> None:
        if hasattr(tx, "fetchval"):  # asyncpg
            async with tx.transaction(isolation="serializable"):
                return await self.execute(tx, sql)

        if hasattr(tx, "flush"):  # a session
            await result_of(tx.connection(execution_options={"isolation_level": "SERIALIZABLE"}))
        elif hasattr(tx, "execution_options"):
            await result_of(tx.execution_options(isolation_level="SERIALIZABLE"))
        elif hasattr(tx, "set_isolation_level"):
            from psycopg import IsolationLevel

            await result_of(tx.set_isolation_level(IsolationLevel.SERIALIZABLE))
        else:
            await self.execute(tx, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        await self.execute(tx, sql)

    async def late(self, tx: Any, sql: str) -> None:
        if self.adapter.is_async:
            await asyncio.sleep(LATE_S)

        await self.obey(tx, "swallow", sql)
        log("late work ended")

    async def wait(self, signal: threading.Event) -> None:
        """Waits for the signal, or in a task for its cancellation."""
        if self.adapter.is_async:
            with suppress(asyncio.CancelledError):
                await asyncio.Future()
        else:
            signal.wait()
