"""Hides a blocking worker's event loop from the other greenlets in a process that gevent has patched.

There, the worker's threads are greenlets of one native thread, and asyncio keeps its state per native thread. Handlers,
other workers and the rest of the application would all seem to run inside that loop. Django then refuses every query,
and `asyncio.run` fails.
"""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True)
class _State:
    """What asyncio keeps per native thread."""

    loop: asyncio.AbstractEventLoop | None = None
    task: asyncio.Task[Any] | None = None
    generator_hooks: tuple[Any, Any] = (None, None)


def _exchange(new: _State) -> _State:
    """Makes `new` the thread's state, and returns the previous one."""
    loop = asyncio._get_running_loop()
    task = asyncio.current_task(loop) if loop else None
    previous = _State(loop, task, sys.get_asyncgen_hooks())

    if loop and task:
        asyncio._leave_task(loop, task)
    asyncio._set_running_loop(new.loop)
    if new.loop and new.task:
        asyncio._enter_task(new.loop, new.task)

    sys.set_asyncgen_hooks(*new.generator_hooks)
    return previous


class _Tracer:
    """Exchanges the state at each switch from or to one greenlet. Even a call of the logger can switch."""

    def __init__(self, owner: object, previous: Any) -> None:
        self.owner = owner
        self.previous = previous
        self._hidden = _State()

    def __call__(self, event: str, greenlets: tuple[object, object]) -> None:
        origin, target = greenlets

        # In this order, one worker's state is put away before another's is restored.
        if origin is self.owner:
            self.exchange()
        if self.previous:
            self.previous(event, greenlets)
        if target is self.owner:
            self.exchange()

    def exchange(self) -> None:
        self._hidden = _exchange(self._hidden)


@contextmanager
def private_event_loop() -> Iterator[None]:
    """Only the current greenlet sees a loop that runs in this block. It does nothing in a native thread."""
    greenlet = sys.modules.get("greenlet")
    if greenlet is None or greenlet.getcurrent().parent is None:
        yield
        return

    tracer = _Tracer(greenlet.getcurrent(), greenlet.gettrace())
    tracer.exchange()
    greenlet.settrace(tracer)

    try:
        yield
    finally:
        tracer.exchange()
        tracer.owner = None

        # A tracer that was added later still calls this one, which then only passes the call on.
        while isinstance(last := greenlet.gettrace(), _Tracer) and last.owner is None:
            greenlet.settrace(last.previous)
