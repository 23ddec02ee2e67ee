"""Tells whether an asyncio program was waiting for a consumer, or ran it in the background.

asyncio has no public way to ask. If a private detail changes, every other task than the main one counts as running in
the background, so that no signal is lost.
"""

import asyncio
import sys
from collections.abc import Callable
from traceback import walk_stack
from typing import Any

# The functions that run an event loop until the program's main task is done.
_STARTERS = (asyncio.Runner.run.__code__, asyncio.BaseEventLoop.run_until_complete.__code__)


def find_main_task() -> asyncio.Task[Any] | None:
    """The task of the coroutine that the program has passed to `asyncio.run` or `run_until_complete`."""
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code in _STARTERS:
            return next((value for value in frame.f_locals.values() if isinstance(value, asyncio.Task)), None)
    return None


def report_if_awaited(main_task: asyncio.Task[Any] | None, report: Callable[[bool], None]) -> None:
    """Call this as `run` returns. It reports true if the current task is the main task, or if its end wakes that task.

    The second case covers `gather`, `wait` and a task group. Each of them reacts in a callback of the task that ends.
    asyncio runs those callbacks directly between `before` and `after`, so no timer can be mistaken for them.
    """
    task = asyncio.current_task()
    if task is None or main_task is None or task is main_task:
        return report(main_task is not None)

    waiter: asyncio.Future[Any] | None = None

    def before() -> None:
        nonlocal waiter
        if not task.done():
            task.remove_done_callback(after)
            return report(False)

        found = getattr(main_task, "_fut_waiter", None)
        if found is task or (found is not None and not found.done()):
            waiter = found

    def after(_task: object) -> None:
        report(main_task.done() or (waiter is not None and waiter.done()))

    task.get_loop().call_soon(before)
    task.add_done_callback(after)
