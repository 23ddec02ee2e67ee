"""Workers: the handlers' registry, and running the loops in threads or in tasks."""

import asyncio
import inspect
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from datetime import timedelta
from typing import Any, Generic, TypeVar, overload

from postbox._codec import codec_of
from postbox._context import continuing
from postbox._database import AsyncDatabase, Database
from postbox._event import ReceivedEvent, TypedEvent, declaration_of
from postbox._executor import run_blocking
from postbox._loop import IDLE_MIN_S, Loop, Settings

Tx = TypeVar("Tx")
E = TypeVar("E", bound=TypedEvent)
Result = TypeVar("Result")

# The limit of the SQL function `take`.
_BATCH_MAX = 10_000
_POLL_INTERVAL = timedelta(milliseconds=500)


class _Worker(Generic[Tx, Result]):
    """`Result` is what a handler returns."""

    def __init__(
        self,
        database: Database[Tx] | AsyncDatabase[Tx],
        consumer: str,
        schema: str,
        concurrency: int,
        batch: int,
        poll_interval: timedelta,
        listen: bool,
    ) -> None:
        if concurrency < 1 or not 1 <= batch <= _BATCH_MAX:
            raise ValueError(f"concurrency is {concurrency} and batch is {batch}; hint: use 1 or more, and 1 to 10000")
        self._is_async = isinstance(self, AsyncWorker)
        if not isinstance(database, AsyncDatabase if self._is_async else Database):
            function = "async_database" if self._is_async else "database"
            raise TypeError(f"{type(self).__name__} cannot use {type(database).__name__}; hint: pass {function}(..)")
        self._database = database
        self._settings = Settings(consumer, schema, batch, max(poll_interval.total_seconds(), IDLE_MIN_S), listen)
        self._concurrency = concurrency
        # By event type and schema version. The key of the fallback is `None`.
        self._handlers: dict[tuple[str, int] | None, tuple[Callable[..., Any], type[TypedEvent] | None]] = {}
        self._is_stopping = False

    @overload
    def on(
        self, event: type[E], /
    ) -> Callable[[Callable[[Tx, E, ReceivedEvent], Result]], Callable[[Tx, E, ReceivedEvent], Result]]: ...

    @overload
    def on(
        self, event: str, /, *, schema_version: int = 1
    ) -> Callable[[Callable[[Tx, ReceivedEvent], Result]], Callable[[Tx, ReceivedEvent], Result]]: ...

    def on(self, event: type[TypedEvent] | str, /, *, schema_version: int = 1) -> Callable[[Any], Any]:
        """A decorator that registers the handler of one event type and schema version.

        For a typed event, the handler takes `(tx, payload, event)`. For the name of an event type, it takes
        `(tx, event)`. Its writes in `tx` commit with the record that the event is applied. An exception rolls them
        back and uses an attempt, unless it is `TryLater`, a serialization failure or a deadlock.
        """
        if isinstance(event, str):
            return lambda handler: self._register((event, schema_version), handler, None)
        declared = declaration_of(event)
        codec_of(event)  # refuses a field's type now, instead of at the first event
        return lambda handler: self._register((declared.event_type, declared.schema_version), handler, event)

    def fallback(self, handler: Callable[[Tx, ReceivedEvent], Result]) -> Callable[[Tx, ReceivedEvent], Result]:
        """A decorator that registers the handler of all other event types. Without one, they fail and become dead.

        An unknown version of a type that has a handler always fails.
        """
        self._register(None, handler, None)
        return handler

    def stop(self) -> None:
        """Makes `run` return once the running handlers have finished. Safe in any thread and in a signal handler."""
        self._is_stopping = True

    def _register(self, key: tuple[str, int] | None, handler: Any, cls: type[TypedEvent] | None) -> Any:
        if key in self._handlers:
            raise ValueError(f"the worker already has a handler for {key or 'all other events'}")
        if inspect.iscoroutinefunction(handler) and not self._is_async:
            raise TypeError("Worker cannot run an async handler; hint: use AsyncWorker")
        self._handlers[key] = (handler, cls)
        return handler

    async def _handle(self, tx: Any, event: ReceivedEvent) -> None:
        found = self._handlers.get((event.event_type, event.schema_version))
        if found is None and not any(key and key[0] == event.event_type for key in self._handlers):
            found = self._handlers.get(None)
        if found is None:
            raise LookupError(
                f"there is no handler for {event.event_type!r} version {event.schema_version}; hint: register one, and "
                "retry the event"
            )
        handler, cls = found
        with continuing(event.headers):
            result = handler(tx, event) if cls is None else handler(tx, event.typed(cls), event)
            if self._is_async:
                result = await _awaited(result)
        if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError("the handler returned work that has not run; hint: look for a missing `await` or a `yield`")

    async def _run_loop(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        try:
            await Loop(self._settings, self._database._connect, self._handle, sleep, lambda: self._is_stopping).run()
        finally:
            self.stop()  # an error in one loop ends all

    @contextmanager
    def _stopping_on(self, signals: bool) -> Iterator[None]:
        numbers = [signal.SIGINT, signal.SIGTERM] if signals else []
        previous = {number: signal.signal(number, lambda *_: self.stop()) for number in numbers}
        try:
            yield
        finally:
            for number, handler in previous.items():
                signal.signal(number, handler)


async def _awaited(result: object) -> object:
    if not inspect.isawaitable(result):
        raise TypeError("AsyncWorker cannot run a blocking handler; hint: define it with `async def`")
    try:
        return await result
    except asyncio.CancelledError as error:
        if (task := asyncio.current_task()) and task.cancelling():
            raise
        raise RuntimeError("the handler awaited something that was cancelled") from error


async def _sleep_blocking(seconds: float) -> None:
    time.sleep(seconds)


class Worker(_Worker[Tx, None]):
    """Applies the events in a consumer's receive queue, each once and in order per aggregate.

        worker = postbox.Worker(postbox.psycopg.database(url), "billing")

        @worker.on(OrderPlaced)
        def bill(tx: psycopg.Connection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
            tx.execute("INSERT INTO invoices VALUES (%s, %s)", [order.id, order.total])

        worker.run(signals=True)

    Run any number of workers, in any number of processes.
    """

    def __init__(
        self,
        database: Database[Tx],
        consumer: str,
        *,
        schema: str = "postbox",
        concurrency: int = 1,
        batch: int = 1,
        poll_interval: timedelta = _POLL_INTERVAL,
        listen: bool = True,
    ) -> None:
        """`consumer` is the name in `[receive.NAME]`. The constructor does not connect.

        `concurrency` transactions run at once, each on a thread and a connection that the worker keeps. Up to `batch`
        events share a transaction. `poll_interval` is the longest time between two looks at an empty queue. `listen`
        uses PostgreSQL's notifications, and must be false behind a pooler in transaction mode.
        """
        super().__init__(database, consumer, schema, concurrency, batch, poll_interval, listen)

    def run(self, *, signals: bool = False) -> None:
        """Applies events until `stop` is called, or with `signals` until SIGINT or SIGTERM. A worker runs only once.

        It waits out a database outage, and raises an error if the queue, the consumer or a privilege is missing.
        """
        with self._stopping_on(signals), ThreadPoolExecutor(self._concurrency, "postbox") as threads:
            try:
                loops = [
                    threads.submit(copy_context().run, run_blocking, self._run_loop(_sleep_blocking))
                    for _ in range(self._concurrency)
                ]
                for loop in loops:
                    loop.result()
            finally:
                self.stop()


class AsyncWorker(_Worker[Tx, Awaitable[None]]):
    """`Worker` for async drivers and handlers. Its transactions run as tasks, so a handler must not block."""

    def __init__(
        self,
        database: AsyncDatabase[Tx],
        consumer: str,
        *,
        schema: str = "postbox",
        concurrency: int = 1,
        batch: int = 1,
        poll_interval: timedelta = _POLL_INTERVAL,
        listen: bool = True,
    ) -> None:
        """See `Worker`."""
        super().__init__(database, consumer, schema, concurrency, batch, poll_interval, listen)

    async def run(self, *, signals: bool = False) -> None:
        """See `Worker.run`. Cancelling it also lets the running handlers finish. Cancelling it again aborts them."""
        with self._stopping_on(signals):
            loops = [asyncio.create_task(self._run_loop(asyncio.sleep)) for _ in range(self._concurrency)]
            try:
                await asyncio.wait(loops)
            finally:
                self.stop()
                await asyncio.gather(*loops, return_exceptions=True)
            for loop in loops:
                loop.result()
