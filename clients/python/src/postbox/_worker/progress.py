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
        self._last: Step | None = None
        self._is_running = False

    @property
    def step(self) -> Step | None:
        """The step that is running."""
        with self._lock:
            return self._last if self._is_running else None

    @property
    def stage(self) -> Stage:
        """The stage that the present attempt has started last. After a failure, it is the one that has failed."""
        last = self._last
        return "connect" if last is None else last.stage

    def start_attempt(self) -> None:
        """The previous attempt's last step must have ended."""
        self._last = None

    def start(self, stage: Stage, lease_id: str) -> None:
        """Also ends the previous step."""
        step = Step(stage, lease_id, monotonic())
        with self._lock:
            if self._is_given_up:
                raise LeftBehind

            self._last = step
            self._is_running = True

    def end(self) -> None:
        with self._lock:
            if self._is_given_up:
                raise LeftBehind

            self._is_running = False

    def give_up(self, step: Step) -> bool:
        """Returns false if the step has ended meanwhile, or was given up before."""
        with self._lock:
            if self._last is not step or not self._is_running or self._is_given_up:
                return False

            self._is_given_up = True
            return True

    def abort(self) -> None:
        """Gives up whichever step is running, and all later ones."""
        with self._lock:
            self._is_given_up = True
