"""Finds the handler of an event or of a list of events, and calls it through the middleware."""

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, NamedTuple

from postbox._call_site import warn_once
from postbox._context import Continuation
from postbox._declaration import Names
from postbox._errors import PostboxError
from postbox._event import ReceivedEvent, TypedEvent
from postbox._executor import run_blocking
from postbox._worker.carrier import Carrier, needs_carrier
from postbox._worker.failure import Unhandled

# An event type and a schema version, or `None` for the fallback.
Key = tuple[str, int] | None
_Inner = Callable[[], Coroutine[Any, Any, None]]

_CALLED_TWICE = (
    "a middleware called `call_next` twice, which would repeat the handler's writes; hint: let the error of the first "
    "call pass, and the consumer retries the event"
)
_LIST_IS_ALONE = (
    "a handler that takes a list must be its consumer's only handler; hint: name all types in one `on_batch`, or give "
    "the other handler a consumer of its own"
)
_LIST_HAS_NO_MIDDLEWARE = (
    "middleware wraps the call for one event, so it cannot wrap a handler that takes a list; hint: move the "
    "middleware's code into that handler"
)


@dataclass(frozen=True)
class Handler:
    function: Callable[..., Any]
    cls: type[TypedEvent] | None = None
    has_transaction: bool = True


@dataclass(slots=True)
class Call:
    """One call of a handler."""

    events: list[ReceivedEvent]
    # The argument of a handler that takes a list. A single event is decoded later, inside its middleware.
    elements: list[object] | None = None


class Middleware(NamedTuple):
    function: Callable[..., Any]
    # What the function takes before `call_next`. Only the library's own middleware takes the `Call`.
    takes: Literal["tx_and_event", "event", "call"]


class Handlers:
    def __init__(self, is_async: bool) -> None:
        self._is_async = is_async
        self._handlers: dict[Key, Handler] = {}
        self._middleware: list[Middleware] = []
        self.has_any_with_transaction = False
        self.takes_lists = False

    def add(self, key: Key, handler: Handler) -> None:
        if self.takes_lists:
            raise ValueError(_LIST_IS_ALONE)
        if key in self._handlers:
            raise ValueError(f"the consumer already has a handler for {key or 'all other events'}")

        self._check_kind(handler.function)
        self._handlers[key] = handler
        self.has_any_with_transaction |= handler.has_transaction

    def add_for_lists(self, handlers: dict[Key, Handler]) -> None:
        """All entries have the same function, and each has the class of its own event type."""
        if self._handlers:
            raise ValueError(_LIST_IS_ALONE)
        if any(middleware.takes != "call" for middleware in self._middleware):
            raise ValueError(_LIST_HAS_NO_MIDDLEWARE)

        for key, handler in handlers.items():
            self.add(key, handler)
        self.takes_lists = True

    def add_middleware(self, middleware: Middleware) -> None:
        if middleware.takes != "call" and self.takes_lists:
            raise ValueError(_LIST_HAS_NO_MIDDLEWARE)

        self._check_kind(middleware.function)
        self._middleware.append(middleware)

    def needs_transaction(self, event: ReceivedEvent) -> bool:
        if self.takes_lists:
            return self.has_any_with_transaction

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

    def calls_for(self, events: Iterable[ReceivedEvent]) -> Sequence[Call]:
        """Raises an error if an event of a list has an unknown version, or a payload that does not fit its type."""
        if not self.takes_lists:
            return [Call([event]) for event in events]

        listed = list(events)
        if not listed:
            return []

        # An event's class may run the application's code, whose context variables must not reach the next call.
        context = copy_context()
        return [Call(listed, [context.run(self._element_of, event) for event in listed])]

    def _element_of(self, event: ReceivedEvent) -> object:
        cls = self._find(event).cls
        return event if cls is None else (event.typed(cls), event)

    async def handle(self, tx: Any, call: Call) -> None:
        """May raise the handler's error in a `Carrier`, which the caller removes outside its context managers."""
        event = call.events[0]
        handler = self._find(event)

        inner: _Inner = partial(self._call_handler, handler, tx, call)
        for function, takes in reversed(self._middleware):
            if takes != "tx_and_event":
                inner = partial(self._around, partial(function, event if takes == "event" else call), inner)
            elif handler.has_transaction:
                inner = partial(self._around, partial(function, tx, event), inner)

        # A list continues the trace and the correlation id of none of its events.
        with Continuation({} if self.takes_lists else event.headers):
            try:
                await inner()
            except Exception as error:
                if needs_carrier(error):
                    raise Carrier(error) from None
                raise

    async def _call_handler(self, handler: Handler, tx: Any, call: Call) -> None:
        event = call.events[0]
        arguments = [tx] if handler.has_transaction else []

        if call.elements is not None:
            arguments.append(call.elements)
        elif handler.cls is not None:
            arguments += [event.typed(handler.cls), event]
        else:
            arguments.append(event)

        await self._completed(handler.function(*arguments))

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

    async def _around(self, middleware: Callable[..., Any], inner: _Inner) -> None:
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
        if result is None:
            return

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
