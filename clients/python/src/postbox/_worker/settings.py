"""A worker's options, and the waits that all of its parts share."""

from dataclasses import dataclass
from math import ceil

from postbox._declaration import RetryPolicy

# A wait after an empty call or an error begins with this, and doubles.
PAUSE_MIN_S = 0.01
OUTAGE_PAUSE_MAX_S = 1.0
# The limit of the SQL routines for a lease's events, and for the leases of one call.
TAKE_MAX = 10_000
# The longest timeout that the database enforces.
_TIMEOUT_MAX_MS = 2_000_000_000


@dataclass(frozen=True)
class Settings:
    consumer: str
    retry: RetryPolicy | None
    rate: str | None
    order: str | None
    schema: str
    is_schema_set: bool
    name: str | None
    concurrency: int
    # Whether `concurrency` is only an upper limit, which a small pool lowers without a warning.
    fits_pool: bool
    batch: int
    listen: bool
    own_session: bool
    poll_interval_s: float
    timeout_s: float | None
    statement_timeout_s: float
    warn_after_s: float
    shutdown_timeout_s: float | None

    @property
    def timeout_ms(self) -> int:
        """The handlers' timeout for the database, where 0 means no limit."""
        milliseconds = ceil((self.timeout_s or 0) * 1000)
        return milliseconds if milliseconds <= _TIMEOUT_MAX_MS else 0

    def __post_init__(self) -> None:
        if self.concurrency < 1 or not 1 <= self.batch <= TAKE_MAX:
            raise ValueError(
                f"concurrency is {self.concurrency} and batch is {self.batch}; hint: use 1 or more, and 1 to 10000"
            )

        for option in ["timeout", "statement_timeout", "warn_after", "shutdown_timeout"]:
            seconds = getattr(self, f"{option}_s")
            if seconds is not None and seconds <= 0:
                raise ValueError(f"{option} is {seconds} s; hint: use a positive time")
