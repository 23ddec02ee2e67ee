"""The leases that a worker holds, and how many more it wants. All times are seconds on one monotonic clock."""

import json
from collections import deque

from postbox._worker.lease import Lease
from postbox._worker.settings import TAKE_MAX

# A lease returns to the queue after this, so that it does not wait behind a slow handler.
WAIT_MAX_S = 0.5
# The worker takes ahead as many leases as it has finished in this time, up to a limit.
_WINDOW_S = 0.1
_AHEAD_MAX = 64


class Held:
    def __init__(self, concurrency: int) -> None:
        self.concurrency = concurrency
        self._waiting: deque[tuple[Lease, float]] = deque()
        self._started_at: dict[str, float] = {}
        self._finished_at: deque[float] = deque(maxlen=_AHEAD_MAX)
        # Leases that have succeeded without a transaction, until the database knows that.
        self.done: list[str] = []
        # Leases whose result a stopping worker could not store. They expire, as after a crash.
        self.unsettled: list[str] = []

    def __len__(self) -> int:
        return len(self._waiting) + len(self._started_at)

    @property
    def has_room(self) -> bool:
        return len(self) < self.concurrency

    def add(self, leases: list[Lease], now: float) -> None:
        self._waiting.extend((lease, now) for lease in leases)

    def start_next(self, now: float) -> Lease | None:
        if not self._waiting or len(self._started_at) >= self.concurrency:
            return None

        lease, _ = self._waiting.popleft()
        self._started_at[lease.id] = now
        return lease

    def finish(self, lease: Lease, now: float) -> None:
        del self._started_at[lease.id]
        self._finished_at.append(now)

    def next_return_at(self) -> float:
        return self._waiting[0][1] + WAIT_MAX_S if self._waiting else float("inf")

    def drop_waiting(self, due_by: float) -> bool:
        """Returns whether any lease was due to return."""
        count = len(self._waiting)
        while self._waiting and self.next_return_at() <= due_by:
            self._waiting.popleft()
        return len(self._waiting) < count

    def wanted(self, now: float) -> int:
        allowance = sum(now - finished_at <= _WINDOW_S for finished_at in self._finished_at)
        if len(self._waiting) * 2 > allowance:
            return 0

        room = self.concurrency + allowance - len(self)  # negative if the concurrency was just lowered
        return min(max(room, 0), TAKE_MAX)

    def to_json(self, now: float) -> str:
        running = {lease_id: int((now - started_at) * 1000) for lease_id, started_at in self._started_at.items()}
        return json.dumps({lease.id: None for lease, _ in self._waiting} | running | dict.fromkeys(self.unsettled, 0))
