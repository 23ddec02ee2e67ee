"""Starts a run, and shuts it down within its deadline."""

import asyncio

from postbox._worker.dispatcher import Dispatcher
from postbox._worker.run import Run

# These follow the shutdown timeout, and together stay below five seconds.
_RECORD_MAX_S = 4.0
_CLOSE_MAX_S = 0.8


async def supervise(run: Run, until_empty: bool) -> None:
    """Cancelling this stops the run gracefully. Cancelling it again cancels the handlers."""
    dispatcher = asyncio.create_task(Dispatcher(run, until_empty).work())
    dispatcher.add_done_callback(run.check_task)

    outlasts_cancellation = False
    try:
        await asyncio.wait([run.stopping])

        # Handlers may finish even if the first cancellation follows a stop, as it does after a server's SIGTERM.
        outlasts_cancellation = True
    finally:
        run.stop()
        await _shut_down(run, dispatcher, outlasts_cancellation)


async def _shut_down(run: Run, dispatcher: asyncio.Task[None], outlasts_cancellation: bool) -> None:
    finished = asyncio.create_task(asyncio.wait([dispatcher, *run.slot_tasks], timeout=run.settings.shutdown_timeout_s))

    try:
        await asyncio.shield(finished)
    except asyncio.CancelledError:
        if outlasts_cancellation:
            await finished
        raise
    finally:
        finished.cancel()
        run.cancelling.set_result(None)
        await _abort(run, dispatcher)


async def _abort(run: Run, dispatcher: asyncio.Task[None]) -> None:
    try:
        await asyncio.wait([dispatcher, *run.slot_tasks], timeout=_RECORD_MAX_S)
    finally:
        tasks = [dispatcher, *run.slot_tasks]
        for task in tasks:
            task.cancel()

        run.failure_log.flush()
        await asyncio.wait(tasks)
        await run.lines.close(_CLOSE_MAX_S)
