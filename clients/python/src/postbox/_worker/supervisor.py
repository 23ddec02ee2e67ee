"""Starts a run, and shuts it down within its deadline."""

import asyncio
from collections.abc import Callable

from postbox._worker.dispatcher import Dispatcher
from postbox._worker.run import Run

# These follow the shutdown timeout, and together stay below five seconds.
_RECORD_MAX_S = 4.0
_CLOSE_MAX_S = 0.8

type _Tasks = Callable[[], list[asyncio.Task[None]]]


async def supervise(run: Run, until_empty: bool) -> None:
    """Cancelling this stops the run gracefully. Cancelling it again cancels the handlers."""
    dispatcher = Dispatcher(run, until_empty)
    dispatching = asyncio.create_task(dispatcher.work())
    dispatching.add_done_callback(run.check_task)

    def present_tasks() -> list[asyncio.Task[None]]:
        return [dispatching, *dispatcher.slots.values()]

    outlasts_cancellation = False
    try:
        await asyncio.wait([run.stopping])

        # Handlers may finish even if the first cancellation follows a stop, as it does after a server's SIGTERM.
        outlasts_cancellation = True
    finally:
        run.stop()
        await _shut_down(run, present_tasks, outlasts_cancellation)


async def _shut_down(run: Run, present_tasks: _Tasks, outlasts_cancellation: bool) -> None:
    finished = asyncio.create_task(asyncio.wait(present_tasks(), timeout=run.settings.shutdown_timeout_s))

    try:
        await asyncio.shield(finished)
    except asyncio.CancelledError:
        if outlasts_cancellation:
            await finished
        raise
    finally:
        finished.cancel()
        run.cancelling.set_result(None)
        await _abort(run, present_tasks)


async def _abort(run: Run, present_tasks: _Tasks) -> None:
    try:
        await asyncio.wait(present_tasks(), timeout=_RECORD_MAX_S)
    finally:
        tasks = present_tasks()
        for task in tasks:
            task.cancel()

        run.failure_log.flush()
        await asyncio.wait(tasks)
        await run.lines.close(_CLOSE_MAX_S)
