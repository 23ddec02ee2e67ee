"""Finds an event's handler, and calls it through the middleware."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from postbox._call_site import warn_once
from postbox._context import continuing
from postbox._declaration import Names
from postbox._errors import PostboxError
from postbox._event import ReceivedEvent, TypedEvent
from postbox._executor import run_blocking
from postbox._worker.carrier import Carrier, needs_carrier
from postbox._worker.failure import Unhandled

# An event type and a schema version, or `None` for the fallback.
Key = tuple[str, int] | None
_Call = Callable[[], Coroutine[Any, Any, None]]

_CALLED_TWICE = (
    "a middleware called `call_next` twice, which would repeat the handler's writes; hint: let the error of the first "
    "call pass, and the consumer retries the event"
)


@dataclass(frozen=True)
class Handler:
    function: Callable[..., Any]
    cls: type[TypedEvent] | None = None
    has_transaction: bool = True


class Handlers:
    def __init__(self, is_async: bool) -> None:
        self._is_async = is_async
        self._handlers: dict[Key, Handler] = {}
        # Each function, and whether it needs a transaction.
        self._middleware: list[tuple[Callable[..., Any], bool]] = []
        self.has_any_with_transaction = False

    def add(self, key: Key, handler: Handler) -> None:
        if key in self._handlers:
            raise ValueError(f"the consumer already has a handler for {key or 'all other events'}")

        self._check_kind(handler.function)
        self._handlers[key] = handler
        self.has_any_with_transaction |= handler.has_transaction

    def add_middleware(self, middleware: Callable[..., Any], needs_transaction: bool = True) -> None:
        self._check_kind(middleware)
        self._middleware.append((middleware, needs_transaction))

    def needs_transaction(self, event: ReceivedEvent) -> bool:
        handler = self._handlers.get((event.event_type, event.schema_version))
        return handler is None or handler.has_transaction

    def event_types(self) -> Names:
        return "all" if None in self._handlers else [key[0] for key in self._handlers if key]

    def takes(self, event_type: str) -> bool:
        """Whether the consumer gets events of this type."""
        return any(key is None or key[0] == event_type for key in self._handlers)

    def _check_kind(self, function: object) -> None:
        if inspect.iscoroutinefunction(function) and not self._is_async:
            raise TypeError("Consumer cannot run an async handler; hint: use AsyncConsumer")

    async def handle(self, tx: Any, event: ReceivedEvent) -> None:
        """May raise the handler's error in a `Carrier`, which the caller removes outside its context managers."""
        handler = self._find(event)
        function = partial(handler.function, tx) if handler.has_transaction else handler.function

        async def innermost() -> None:
            await self._completed(function(event) if handler.cls is None else function(event.typed(handler.cls), event))

        call: _Call = innermost
        for middleware, needs_transaction in reversed(self._middleware):
            if handler.has_transaction or not needs_transaction:
                call = partial(self._around, partial(middleware, tx, event), call)

        with continuing(event.headers):
            try:
                await call()
            except Exception as error:
                if needs_carrier(error):
                    raise Carrier(error) from None
                raise

    def _find(self, event: ReceivedEvent) -> Handler:
        found = self._handlers.get((event.event_type, event.schema_version))
        if found is None and not any(key and key[0] == event.event_type for key in self._handlers):
            found = self._handlers.get(None)

        if found is not None:
            return found

        raise Unhandled(
            f"there is no handler for {event.event_type!r} version {event.schema_version}; hint: register one, and "
            "retry the event if it is dead"
        )

    async def _around(self, middleware: Callable[..., Any], inner: _Call) -> None:
        """Middleware may skip the handler or replace its error. It cannot repeat it, or hide its failure."""
        failures: list[BaseException] = []
        has_started = False
        has_succeeded = False

        async def observed() -> None:
            nonlocal has_succeeded
            try:
                await inner()
            except BaseException as error:
                failures.append(error)
                raise
            has_succeeded = True

        def call_next() -> Any:
            nonlocal has_started
            if failures:  # the first call's error decides the event's outcome
                warn_once(_CALLED_TWICE)
                raise failures[0]
            if has_started:
                raise PostboxError(_CALLED_TWICE)

            has_started = True
            return observed() if self._is_async else run_blocking(observed())

        await self._completed(middleware(call_next))
        if failures:
            raise failures[0]
        if has_started and not has_succeeded:
            raise TypeError("the middleware returned before the handler; hint: write `await call_next()`")

    async def _completed(self, result: object) -> None:
        if self._is_async:
            result = await _awaited(result)
        if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError("the handler returned work that has not run; hint: look for a missing `await` or a `yield`")


async def _awaited(result: object) -> object:
    if not inspect.isawaitable(result):
        raise TypeError("AsyncConsumer cannot run a blocking handler; hint: define it with `async def`")
    try:
        return await result
    except asyncio.CancelledError as error:
        if (task := asyncio.current_task()) and task.cancelling():
            raise
        raise RuntimeError("the handler awaited something that was cancelled") from error
