"""The leases that a worker holds, and how many more it wants. All times are seconds on one monotonic clock."""

import json
import threading
from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from math import inf

from postbox._worker.lease import Lease
from postbox._worker.settings import TAKE_MAX

# A lease returns to the queue after this, so that it does not wait behind a slow handler.
WAIT_MAX_S = 0.5
# The worker takes ahead as many leases as it has finished in this time, up to a limit.
_WINDOW_S = 0.1
_AHEAD_MAX = 64


class Held:
    """The dispatcher and the slots' threads share it."""

    def __init__(self, concurrency: int) -> None:
        self._lock = threading.RLock()
        self.concurrency = concurrency
        self._waiting: deque[tuple[Lease, float]] = deque()
        self._started_at: dict[str, float] = {}
        self._finished_at: deque[float] = deque(maxlen=_AHEAD_MAX)
        # When the last call that brought leases began.
        self.taken_at = -inf
        # Leases that have succeeded without a transaction, until the database knows that.
        self.done: list[str] = []
        # Leases whose result a stopping worker could not store. They expire, as after a crash.
        self.unsettled: list[str] = []

    def __len__(self) -> int:
        with self._lock:
            return len(self._waiting) + len(self._started_at)

    @property
    def has_room(self) -> bool:
        return len(self) < self.concurrency

    def add(self, leases: list[Lease], taken_at: float, now: float) -> None:
        with self._lock:
            self.taken_at = taken_at
            self._waiting.extend((lease, now) for lease in leases)

    def start_next(self, now: float) -> Lease | None:
        with self._lock:
            return self._start(now) if self._waiting and len(self._started_at) < self.concurrency else None

    def _start(self, now: float) -> Lease:
        lease, _ = self._waiting.popleft()
        self._started_at[lease.id] = now
        return lease

    def finish(self, lease: Lease, now: float) -> None:
        with self._lock:
            del self._started_at[lease.id]
            self._finished_at.append(now)

    def replace(self, finished: Lease, now: float, suits: Callable[[Lease], bool]) -> Lease | None:
        """Finishes a lease and starts the next one in its slot, or does neither."""
        with self._lock:
            if not self._waiting or len(self._started_at) > self.concurrency or not suits(self._waiting[0][0]):
                return None

            self.finish(finished, now)
            return self._start(now)

    def next_return_at(self) -> float:
        with self._lock:
            return self._waiting[0][1] + WAIT_MAX_S if self._waiting else inf

    def drop_waiting(self, due_by: float) -> bool:
        """Returns whether any lease was due to return."""
        with self._lock:
            count = len(self._waiting)
            while self._waiting and self.next_return_at() <= due_by:
                self._waiting.popleft()
            return len(self._waiting) < count

    def wanted(self, now: float) -> int:
        with self._lock:
            allowance = len(self._finished_at) - bisect_left(self._finished_at, now - _WINDOW_S)
            if len(self._waiting) * 2 > allowance:
                return 0

            room = self.concurrency + allowance - len(self)  # negative if the concurrency was just lowered
            return min(max(room, 0), TAKE_MAX)

    def to_json(self, now: float) -> str:
        with self._lock:
            waiting = {lease.id: None for lease, _ in self._waiting}
            running = {lease_id: max(int((now - since) * 1000), 0) for lease_id, since in self._started_at.items()}
        return json.dumps(waiting | running | dict.fromkeys(self.unsettled, 0))
