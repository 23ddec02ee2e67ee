"""Warns when a test of a `Worker` passes although production would fail. For a `Consumer`, such a test fails."""

import logging
from typing import Any
from weakref import WeakKeyDictionary

from postbox._guard import Guard
from postbox._worker.api import AsyncWorker, Worker

AnyWorker = Worker[Any] | AsyncWorker[Any]

# The event types for which each worker has had its warning.
_warned: WeakKeyDictionary[AnyWorker, set[str]] = WeakKeyDictionary()


def warn_of_missing_handler(worker: AnyWorker, event_type: str) -> None:
    _warn(
        worker,
        event_type,
        "the worker has no handler for this type, so the test skips the event. In production, the event fails and "
        "blocks its aggregate, unless the consumer's types are declared elsewhere; hint: use postbox.Consumer, which "
        "ignores the types without a handler",
    )


class WarningGuard(Guard):
    """Logs the writes beside the transaction that a strict worker refuses in production."""

    def __init__(self, worker: AnyWorker, event_type: str) -> None:
        super().__init__()
        self._worker = worker
        self._event_type = event_type

    def doubt(self, message: str) -> None:
        consequence = "In production, the event fails. With postbox.Consumer, this test would fail too"
        _warn(self._worker, self._event_type, f"{message}. {consequence}")


def _warn(worker: AnyWorker, event_type: str, message: str) -> None:
    event_types = _warned.setdefault(worker, set())
    if event_type in event_types:
        return

    event_types.add(event_type)
    logging.getLogger("postbox").warning("consumer %s, type %r: %s", worker._settings.consumer, event_type, message)
