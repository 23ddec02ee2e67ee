"""Decides which leases a worker returns because a handler has paused the consumer. Times are on the monotonic clock."""

from math import inf


class Pause:
    def __init__(self) -> None:
        # The leases whose handlers have asked for a pause which the database does not know yet.
        self._unrecorded: set[str] = set()
        self._seen_at = -inf

    @property
    def is_unrecorded(self) -> bool:
        return bool(self._unrecorded)

    def request(self, lease_id: str) -> None:
        """Safe in any thread."""
        self._unrecorded.add(lease_id)

    def record(self, lease_id: str, now: float) -> None:
        """Does nothing unless this lease's handler has asked for a pause."""
        if lease_id in self._unrecorded:
            self.see(now)
            self._unrecorded.remove(lease_id)

    def see(self, now: float) -> None:
        """Notes that the database has the pause."""
        self._seen_at = now

    def covers(self, taken_at: float) -> bool:
        """Whether a lease that the worker had asked for at this time may be older than the pause."""
        return self.is_unrecorded or taken_at <= self._seen_at
