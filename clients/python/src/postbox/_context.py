"""Carries the trace context and the correlation id into events, and from an event into its handler."""

import threading
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any

try:
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    _PROPAGATOR = None
else:
    _PROPAGATOR = TraceContextTextMapPropagator()


_correlation_id: ContextVar[str | None] = ContextVar("postbox_correlation_id", default=None)
# The trace headers of the event that is being handled. They keep a trace whole in a service without OpenTelemetry.
_inherited_trace: ContextVar[dict[str, str]] = ContextVar("postbox_trace")
_cancellation: ContextVar[threading.Event] = ContextVar("postbox_cancellation")


def cancellation() -> threading.Event:
    """Returns an event that the worker sets when it cancels the current handler. Outside a worker, it is never set.

    Python cannot interrupt a thread, so a long blocking handler checks `is_set()`, and sleeps with `wait(seconds)`.
    """
    return _cancellation.get(None) or threading.Event()


def cancelled_by(signal: threading.Event) -> AbstractContextManager[object]:
    return _cancellation.set(signal)


def correlation_id() -> str | None:
    """Returns the active correlation id. In a worker's handler, that is the event's."""
    return _correlation_id.get()


@contextmanager
def correlate(correlation_id: str | None) -> Iterator[None]:
    """Sets the header `correlation_id` of the events that the block publishes. Tasks that it starts inherit the id.

    with postbox.correlate(request.headers["X-Request-Id"]):
        outbox.publish(tx, event)
    """
    with _correlation_id.set(correlation_id):
        yield


def with_context(own: Mapping[str, str] | None) -> Mapping[str, str]:
    """Adds the active context to an event's own headers, which win."""
    headers: dict[str, str] = {}
    if _PROPAGATOR is None:
        headers.update(_inherited_trace.get({}))
    elif trace.get_current_span() is not trace.INVALID_SPAN:
        _PROPAGATOR.inject(headers)
    if (active := _correlation_id.get()) is not None:
        headers["correlation_id"] = active
    if not own:
        return headers
    names = {str(name).lower() for name in own}
    if "traceparent" in names:
        names.add("tracestate")  # the active state belongs to another trace
    return {**{name: value for name, value in headers.items() if name not in names}, **own}


def trace_headers(headers: Mapping[str, str]) -> dict[str, str]:
    return {name.lower(): value for name, value in headers.items() if name.lower() in ("traceparent", "tracestate")}


class Continuation:
    """In its block, the context of a received event replaces the active one. A generator would cost each event more."""

    def __init__(self, headers: Mapping[str, str]) -> None:
        self._headers = {name.lower(): value for name, value in headers.items()}

    def __enter__(self) -> None:
        carrier = trace_headers(self._headers)
        self._correlation = _correlation_id.set(self._headers.get("correlation_id"))

        self._trace: Any
        if _PROPAGATOR is None:
            self._trace = _inherited_trace.set(carrier)
        else:
            self._trace = context.attach(_PROPAGATOR.extract(carrier, context.Context()))

    def __exit__(self, *_: object) -> None:
        if _PROPAGATOR is None:
            _inherited_trace.reset(self._trace)
        else:
            context.detach(self._trace)

        _correlation_id.reset(self._correlation)
