"""The public classes `Consumer` and `AsyncConsumer`."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import nullcontext
from contextvars import copy_context
from dataclasses import replace
from datetime import timedelta
from typing import Any, Literal, Never, overload

from postbox._codec import codec_of
from postbox._database import AsyncDatabase, Database
from postbox._declaration import RetryPolicy
from postbox._event import ReceivedEvent, TypedEvent, declaration_of
from postbox._worker.greenlets import private_event_loop
from postbox._worker.handlers import Handler, Handlers, Key, Middleware
from postbox._worker.run import Run
from postbox._worker.settings import Settings
from postbox._worker.signals import stopping_on_signals
from postbox._worker.supervisor import supervise

# A few slow handlers then leave slots for the other aggregates.
_CONCURRENCY = 8
_POLL_INTERVAL = timedelta(milliseconds=500)
_TIMEOUT = timedelta(seconds=60)
_STATEMENT_TIMEOUT = timedelta(seconds=30)
_WARN_AFTER = timedelta(seconds=60)
# With the five seconds that follow it, this stays below the 30 seconds that Kubernetes allows.
_SHUTDOWN_TIMEOUT = timedelta(seconds=20)
_LIST_BATCH = 100

type _Decorator[Function] = Callable[[Function], Function]
type _Typed[E] = tuple[E, ReceivedEvent]


def _key_and_class(
    event: type[TypedEvent] | str, schema_version: int = 1
) -> tuple[tuple[str, int], type[TypedEvent] | None]:
    """`schema_version` applies to the name of an event type. A class has its own."""
    if isinstance(event, str):
        return (event, schema_version), None

    if not isinstance(event, type):
        raise TypeError(f"{event!r} is no event type; hint: pass each class or name as an argument of its own")

    declared = declaration_of(event)
    codec_of(event)  # refuses a field's type now, instead of at the first event
    return (declared.event_type, declared.schema_version), event


class _Consumer[Tx, Source: Database[Any] | AsyncDatabase[Any], Result]:
    """`Source` is the kind of database, and `Result` is what a handler returns."""

    def __init__(
        self,
        database: Source,
        consumer: str,
        *,
        retry: RetryPolicy | None = None,
        rate: str | None = None,
        order: Literal["arrival", "none"] | None = None,
        schema: str | None = None,
        concurrency: int | None = None,
        batch: int | None = None,
        poll_interval: timedelta = _POLL_INTERVAL,
        listen: bool = True,
        own_session: bool = False,
        name: str | None = None,
        timeout: timedelta | None = _TIMEOUT,
        statement_timeout: timedelta = _STATEMENT_TIMEOUT,
        warn_after: timedelta = _WARN_AFTER,
        shutdown_timeout: timedelta | None = _SHUTDOWN_TIMEOUT,
    ) -> None:
        """The constructor does not connect.

        Each run first stores the consumer in the database, with the event types that have a handler and the values that
        `retry` sets. The other values come from a migration or a configuration file. By default, an event gets 300
        attempts, which take about a day.

        `rate` is the most events per second, minute or hour that all workers of the consumer start together, such as
        "14/s", "3000/m" or "500/h". A retry counts like any other call. The database validates the value when a run
        starts.

        By default, the events of an aggregate are applied in order. With `order="none"`, they run side by side, and an
        event that fails holds back no other. That suits work such as sending mail.

        A type stays listed until `postbox consumers remove NAME --type TYPE` removes it. While no worker has a handler
        for a listed type, its events wait, and step aside after five minutes. They return when a worker has a handler.

        `concurrency` handlers run at once. The default is 8, or fewer if the consumer's share of its pool is smaller.
        The workers of a pool leave one of its connections free. Up to `batch` events share a transaction. The default
        is 1, or 100 for a handler that takes a list. `poll_interval` is the longest time between two looks at an empty
        queue. Operators see the worker under `name`, which is `HOST:PID` by default.

        With `listen`, an idle worker waits for PostgreSQL's notifications if its connection is direct. Behind a pooler
        it only polls, unless `own_session` states that every connection has a server session of its own. Set that
        option for a pooler in session mode, and never for one in transaction mode.

        A transaction's handlers are logged after `warn_after`. They are cancelled after `timeout`, or
        `shutdown_timeout` after a stop, and `None` removes either limit. `statement_timeout` limits each of the
        worker's own statements, and its wait for a connection.
        """
        self._is_async = isinstance(self, AsyncConsumer)
        if not isinstance(database, AsyncDatabase if self._is_async else Database):
            function = "async_database" if self._is_async else "database"
            raise TypeError(f"{type(self).__name__} cannot use {type(database).__name__}; hint: pass {function}(..)")

        self._database: Source = database
        self._settings = Settings(
            consumer=consumer,
            retry=retry,
            rate=rate,
            order=order,
            schema="postbox" if schema is None else schema,
            is_schema_set=schema is not None,
            name=name,
            concurrency=_CONCURRENCY if concurrency is None else concurrency,
            fits_pool=concurrency is None,
            batch=1 if batch is None else batch,
            listen=listen,
            own_session=own_session,
            poll_interval_s=poll_interval.total_seconds(),
            timeout_s=None if timeout is None else timeout.total_seconds(),
            statement_timeout_s=statement_timeout.total_seconds(),
            warn_after_s=warn_after.total_seconds(),
            shutdown_timeout_s=None if shutdown_timeout is None else shutdown_timeout.total_seconds(),
        )
        self._is_batch_set = batch is not None
        self._handlers = Handlers(self._is_async)
        self._runs: list[Run] = []
        self._is_stopping = False

    @overload
    def on[E: TypedEvent](
        self, event: type[E], /, *, without_transaction: Literal[False] = False
    ) -> Callable[[Callable[[Tx, E, ReceivedEvent], Result]], Callable[[Tx, E, ReceivedEvent], Result]]: ...

    @overload
    def on(
        self, event: str, /, *, schema_version: int = 1, without_transaction: Literal[False] = False
    ) -> Callable[[Callable[[Tx, ReceivedEvent], Result]], Callable[[Tx, ReceivedEvent], Result]]: ...

    @overload
    def on[E: TypedEvent](
        self, event: type[E], /, *, without_transaction: Literal[True]
    ) -> Callable[[Callable[[E, ReceivedEvent], Result]], Callable[[E, ReceivedEvent], Result]]: ...

    @overload
    def on(
        self, event: str, /, *, schema_version: int = 1, without_transaction: Literal[True]
    ) -> Callable[[Callable[[ReceivedEvent], Result]], Callable[[ReceivedEvent], Result]]: ...

    def on(
        self, event: type[TypedEvent] | str, /, *, schema_version: int = 1, without_transaction: bool = False
    ) -> Callable[[Any], Any]:
        """A decorator that registers the handler of one event type and schema version.

        For a typed event, the handler takes `(tx, payload, event)`. For the name of an event type, it takes
        `(tx, event)`. Its writes in `tx` commit with the record that the event is applied. An exception rolls them
        back and uses an attempt, unless it is `TryLater`, `PauseConsumer`, a serialization failure or a deadlock.
        `PermanentError` makes the event dead at once. `tx` works only until the handler ends.

        With `without_transaction`, the handler gets no `tx`, and runs without a connection. Only middleware that also
        has `without_transaction` wraps it. It can run again after it has succeeded, so give `event.event_id` to the
        other service as an idempotency key.

        When `postbox consumers rebuild` repeats an event, `publish` in `tx` stores nothing, and a handler without a
        transaction is not called.
        """
        if without_transaction and self._is_batch_set and self._settings.batch > 1:
            raise ValueError(
                "a handler without a transaction cannot run in a batch; hint: remove the option `batch`, or use "
                "`on_batch`"
            )

        key, cls = _key_and_class(event, schema_version)
        return lambda function: self._add(key, Handler(function, cls, not without_transaction))

    # The elements have precise types for up to four event types, because mypy would join those of `*events`.
    # The overloads for a mix of classes and names overlap the earlier ones, which win.
    @overload
    def on_batch(  # type: ignore[overload-overlap]
        self, a: str, /, *others: str, without_transaction: Literal[False] = False
    ) -> _Decorator[Callable[[Tx, list[ReceivedEvent]], Result]]: ...

    @overload
    def on_batch[A: TypedEvent, B: TypedEvent = Never, C: TypedEvent = Never, D: TypedEvent = Never](  # type: ignore[overload-overlap]
        self,
        a: type[A],
        b: type[B] = ...,
        c: type[C] = ...,
        d: type[D] = ...,
        /,
        *,
        without_transaction: Literal[False] = False,
    ) -> _Decorator[Callable[[Tx, list[_Typed[A | B | C | D]]], Result]]: ...

    @overload
    def on_batch[A: TypedEvent = Never, B: TypedEvent = Never, C: TypedEvent = Never, D: TypedEvent = Never](
        self,
        a: type[A] | str,
        b: type[B] | str = ...,
        c: type[C] | str = ...,
        d: type[D] | str = ...,
        /,
        *,
        without_transaction: Literal[False] = False,
    ) -> _Decorator[Callable[[Tx, list[_Typed[A | B | C | D] | ReceivedEvent]], Result]]: ...

    @overload
    def on_batch(
        self, a: type[TypedEvent] | str, /, *others: type[TypedEvent] | str, without_transaction: Literal[False] = False
    ) -> _Decorator[Callable[[Tx, list[Any]], Result]]: ...

    @overload
    def on_batch(  # type: ignore[overload-overlap]
        self, a: str, /, *others: str, without_transaction: Literal[True]
    ) -> _Decorator[Callable[[list[ReceivedEvent]], Result]]: ...

    @overload
    def on_batch[A: TypedEvent, B: TypedEvent = Never, C: TypedEvent = Never, D: TypedEvent = Never](  # type: ignore[overload-overlap]
        self, a: type[A], b: type[B] = ..., c: type[C] = ..., d: type[D] = ..., /, *, without_transaction: Literal[True]
    ) -> _Decorator[Callable[[list[_Typed[A | B | C | D]]], Result]]: ...

    @overload
    def on_batch[A: TypedEvent = Never, B: TypedEvent = Never, C: TypedEvent = Never, D: TypedEvent = Never](
        self,
        a: type[A] | str,
        b: type[B] | str = ...,
        c: type[C] | str = ...,
        d: type[D] | str = ...,
        /,
        *,
        without_transaction: Literal[True],
    ) -> _Decorator[Callable[[list[_Typed[A | B | C | D] | ReceivedEvent]], Result]]: ...

    @overload
    def on_batch(
        self, a: type[TypedEvent] | str, /, *others: type[TypedEvent] | str, without_transaction: Literal[True]
    ) -> _Decorator[Callable[[list[Any]], Result]]: ...

    def on_batch(self, *events: type[TypedEvent] | str, without_transaction: bool = False) -> Callable[[Any], Any]:
        """A decorator that registers a handler which takes a list of events, of one or more types.

            @consumer.on_batch(OrderPlaced)
            def bill(tx: psycopg.Connection, events: list[tuple[OrderPlaced, postbox.ReceivedEvent]]) -> None:
                tx.execute("INSERT INTO invoices SELECT unnest(%s::bigint[])", [[order.id for order, _ in events]])

        The handler takes `(tx, events)`. For a typed event, the element is the tuple `(payload, event)`. For the name
        of an event type, which stands for its schema version 1, the element is the `ReceivedEvent`. The list has up to
        `batch` events that are ready, and each aggregate's events are in order. If the handler fails, each event comes
        again in a list of its own, and only then uses attempts. `TryLater` delays the whole list.

        With `without_transaction`, the handler takes only `(events)`. After a failure or a crash, it gets all events
        of the list again, so its calls must be idempotent.

        Raises `ValueError` if a type is named twice, or if the consumer has another handler or middleware.
        """
        if not events:
            raise ValueError("`on_batch` has no event type; hint: name at least one, as in `on_batch(OrderPlaced)`")

        classes: dict[Key, type[TypedEvent] | None] = {}
        for key, cls in map(_key_and_class, events):
            if key in classes:
                raise ValueError(f"`on_batch` names {key[0]!r} version {key[1]} twice; hint: name each type once")
            classes[key] = cls

        def register(function: Any) -> Any:
            self._refuse_if_running()
            self._handlers.add_for_lists(
                {key: Handler(function, cls, not without_transaction) for key, cls in classes.items()}
            )

            if not self._is_batch_set:
                self._settings = replace(self._settings, batch=_LIST_BATCH)
            return function

        return register

    def fallback(self, handler: Callable[[Tx, ReceivedEvent], Result]) -> Callable[[Tx, ReceivedEvent], Result]:
        """A decorator that registers the handler of all other event types.

        Without one, the consumer ignores those types. The fallback never gets an unknown version of a type that has a
        handler.
        """
        self._add(None, Handler(handler))
        return handler

    def _add(self, key: Key, handler: Handler) -> Any:
        self._refuse_if_running()
        self._handlers.add(key, handler)
        return handler.function

    def _refuse_if_running(self) -> None:
        if self._runs:
            raise RuntimeError("the consumer has declared its event types; hint: add all handlers before `run`")

    @overload
    def middleware(
        self, middleware: Callable[[Tx, ReceivedEvent, Callable[[], Result]], Result]
    ) -> Callable[[Tx, ReceivedEvent, Callable[[], Result]], Result]: ...

    @overload
    def middleware(
        self, *, without_transaction: Literal[False] = False
    ) -> _Decorator[Callable[[Tx, ReceivedEvent, Callable[[], Result]], Result]]: ...

    @overload
    def middleware(
        self, *, without_transaction: Literal[True]
    ) -> _Decorator[Callable[[ReceivedEvent, Callable[[], Result]], Result]]: ...

    def middleware(self, middleware: Any = None, *, without_transaction: bool = False) -> Any:
        """A decorator for a function that wraps each handler call, inside its transaction. The first is the outermost.

        The function takes `(tx, event, call_next)`, and is skipped for a handler without a transaction. With
        `@consumer.middleware(without_transaction=True)`, it takes `(event, call_next)` and wraps both kinds of handler.

        The function may raise another error than the handler's, but not suppress it. A second call of `call_next`
        raises an error, and does not run the handler again. A handler that takes a list cannot have middleware.
        """

        def register(function: Any) -> Any:
            self._handlers.add_middleware(Middleware(function, "event" if without_transaction else "tx_and_event"))
            return function

        return register if middleware is None else register(middleware)

    def stop(self) -> None:
        """Makes `run` return once the running handlers have finished, or were cancelled after `shutdown_timeout`.

        It is safe in any thread and in a signal handler. A stopped consumer does not run again.
        """
        self._is_stopping = True
        for run in list(self._runs):
            run.stop()

    async def _run(self, until_empty: bool) -> str | None:
        run = Run(self._database, self._settings, self._handlers)
        self._runs.append(run)
        if self._is_stopping:
            run.stop()

        try:
            await supervise(run, until_empty)
        finally:
            self._runs.remove(run)

        if run.failure is not None:
            raise run.failure
        return run.pause_reason


class Consumer[Tx](_Consumer[Tx, Database[Tx], None]):
    """Applies a consumer's events, each once and in order per aggregate.

        consumer = postbox.Consumer(postbox.psycopg.database(url), "billing")

        @consumer.on(OrderPlaced)
        def bill(tx: psycopg.Connection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
            tx.execute("INSERT INTO invoices VALUES (%s, %s)", [order.id, order.total])

        consumer.run()

    It gets the event types that have a handler, and ignores all others. Run it in any number of processes. It refuses
    a handler's write beside the transaction, a handler's own commit, and a request for another isolation level.
    """

    @overload
    def run(self, *, signals: bool = True, until_empty: Literal[False] = False) -> None: ...

    @overload
    def run(self, *, signals: bool = True, until_empty: bool) -> str | None: ...

    def run(self, *, signals: bool = True, until_empty: bool = False) -> str | None:
        """Applies events until `stop` is called, or the process gets SIGTERM or SIGINT.

        While a consumer runs in the main thread, these signals stop all consumers, and the program's own signal
        handlers still run. With `signals=False`, this consumer takes no notice of signals.

        It waits out a database outage, and waits for the migration if the queue is missing or older than the library.
        It raises an error if a privilege is missing, or if its declaration is invalid.

        With `until_empty`, it also returns once the relay has delivered the events that were committed before the call,
        and no event is due. The result is the reason if a handler has paused the consumer, and otherwise `None`. The
        call raises `PostboxError` if those events cannot arrive, for example because no relay runs. It raises
        `NotInstalled` instead of waiting for a migration, and gives up after an outage of `statement_timeout`.
        """
        stopping = stopping_on_signals(self.stop, is_async=False) if signals else nullcontext()

        # The caller's thread may have an event loop already. Only that thread may keep the process alive.
        ended: Future[str | None] = Future()
        arguments = (self._run_loop, until_empty, ended)
        thread = threading.Thread(target=copy_context().run, args=arguments, name="postbox", daemon=True)

        with stopping:
            thread.start()
            try:
                return ended.result()
            except BaseException:
                self.stop()
                raise
            finally:
                thread.join()

    def _run_loop(self, until_empty: bool, ended: Future[str | None]) -> None:
        try:
            # Windows' default loop cannot watch a socket.
            with private_event_loop(), asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
                pause_reason = runner.run(self._run(until_empty))
        except BaseException as error:
            ended.set_exception(error)
        else:
            ended.set_result(pause_reason)


class AsyncConsumer[Tx](_Consumer[Tx, AsyncDatabase[Tx], Awaitable[None]]):
    """`Consumer` for async drivers and handlers. Its transactions run as tasks, so a handler must not block."""

    @overload
    async def run(self, *, signals: bool = True, until_empty: Literal[False] = False) -> None: ...

    @overload
    async def run(self, *, signals: bool = True, until_empty: bool) -> str | None: ...

    async def run(self, *, signals: bool = True, until_empty: bool = False) -> str | None:
        """See `Consumer.run`. Cancelling it also lets the running handlers finish. Cancelling it again aborts them.

        If the program's main task is not waiting for the consumers, a signal has its usual effect after they stop.
        """
        with stopping_on_signals(self.stop, is_async=True) if signals else nullcontext():
            return await self._run(until_empty)


AnyConsumer = Consumer[Any] | AsyncConsumer[Any]
