"""Decides which leases a worker returns because a handler has paused the consumer. Times are on the monotonic clock."""

from math import inf


class Pause:
    def __init__(self) -> None:
        # The number of this worker's handlers that have asked for a pause which the database does not know yet.
        self._unrecorded = 0
        self._seen_at = -inf

    @property
    def is_unrecorded(self) -> bool:
        return self._unrecorded > 0

    def request(self) -> None:
        self._unrecorded += 1

    def record(self, now: float) -> None:
        self._unrecorded -= 1
        self.see(now)

    def see(self, now: float) -> None:
        """Notes that the database has the pause."""
        self._seen_at = now

    def covers(self, taken_at: float) -> bool:
        """Whether a lease that the worker had asked for at this time may be older than the pause."""
        return self.is_unrecorded or taken_at <= self._seen_at
