"""What a slot's thread or task is doing. It is all that the thread shares with the event loop that watches it."""

import threading
from dataclasses import dataclass
from time import monotonic
from typing import Literal

Stage = Literal["connect", "begin", "handler", "commit", "callback", "release"]


class LeftBehind(Exception):
    """Ends a thread or task whose step has returned after the worker gave up on it."""


@dataclass(slots=True, eq=False)
class Step:
    stage: Stage
    lease_id: str
    started_at: float

    @property
    def is_applications(self) -> bool:
        """Whether the application's code runs, and not one of the worker's own statements."""
        return self.stage in ("handler", "callback")


class Progress:
    """Each step either ends or is given up, but never both. So a cancelled handler's transaction cannot commit."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_given_up = False
        self.step: Step | None = None

    def start(self, stage: Stage, lease_id: str) -> None:
        """Also ends the previous step."""
        self._replace(Step(stage, lease_id, monotonic()))

    def end(self) -> None:
        self._replace(None)

    def _replace(self, step: Step | None) -> None:
        with self._lock:
            if self._is_given_up:
                raise LeftBehind
            self.step = step

    def give_up(self, step: Step) -> bool:
        """Returns false if the step has ended meanwhile, or was given up before."""
        with self._lock:
            if self.step is not step or self._is_given_up:
                return False

            self._is_given_up = True
            return True

    def abort(self) -> None:
        """Gives up whichever step is running, and all later ones."""
        with self._lock:
            self._is_given_up = True
