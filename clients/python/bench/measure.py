"""What all contenders of `tasks bench-worker` share: the workload, the clock and the final check."""

import asyncio
import json
import secrets
import sys
import time
from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING, Any, NamedTuple

import psycopg

if TYPE_CHECKING:
    import asyncpg

CONNECTIONS = 8
INSERT = "INSERT INTO effect (event) VALUES (%s)"
INSERT_NUMBERED = "INSERT INTO effect (event) VALUES ($1)"


class _Reading(NamedTuple):
    wall_s: float
    cpu_s: float


def _read_clocks() -> _Reading:
    return _Reading(time.perf_counter(), time.process_time())


class Round:
    """Measures the time from the first handler call to the last write."""

    def __init__(self, url: str, events: int, payload_bytes: int) -> None:
        self.url = url
        self.events = events
        self._payload_bytes = payload_bytes
        self._writes = count(1)
        self._first: _Reading | None = None
        self._last: _Reading | None = None
        # Stops the contender after the last write.
        self.stop: Callable[[], object] = lambda: None

    def new_document(self) -> dict[str, Any]:
        """Random digits compress badly."""
        return {"text": secrets.token_hex(self._payload_bytes)[: self._payload_bytes]}

    def new_payload(self) -> bytes:
        return json.dumps(self.new_document(), separators=(",", ":")).encode()

    def note_call(self) -> None:
        if self._first is None:
            self._first = _read_clocks()

    def note_writes(self, events: int = 1) -> None:
        for _ in range(events):
            if next(self._writes) == self.events:
                self._last = _read_clocks()
                self.stop()

    def report(self) -> None:
        with psycopg.connect(self.url) as connection:
            [(effects, distinct)] = connection.execute("SELECT count(*), count(DISTINCT event) FROM effect")

        if self._first is None or self._last is None or not effects == distinct == self.events:
            sys.exit(
                f"{self.events} events had {effects} effects, of which {distinct} differ; hint: use a new database"
            )

        rate = self.events / (self._last.wall_s - self._first.wall_s)
        cpu_us = (self._last.cpu_s - self._first.cpu_s) / self.events * 1e6
        print(json.dumps({"rate": round(rate), "cpu_us": round(cpu_us, 1)}))


def asyncpg_pool(url: str, size: int) -> asyncpg.Pool[asyncpg.Record]:
    """The pool does not reset its sessions, which would cost each event a further round trip."""
    import asyncpg

    async def keep_session(_connection: object) -> None:
        pass

    return asyncpg.create_pool(url, min_size=size, max_size=size, reset=keep_session)


def main(modes: dict[str, Callable[[Round], Any]], run_async: Callable[[Any], object] = asyncio.run) -> None:
    """`run_async` runs the contenders that are coroutines."""
    mode, url, events, payload_bytes = sys.argv[1:]
    if mode not in modes:
        sys.exit(f"the mode {mode!r} is unknown; hint: see the list in the library's README")

    measured = Round(url, int(events), int(payload_bytes))
    if (coroutine := modes[mode](measured)) is not None:
        run_async(coroutine)

    measured.report()
