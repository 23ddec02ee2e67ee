"""Times publishing and consuming through a library's driver. It is a benchmark, so pytest runs it only by its name.

Usage: `run LIBRARY --first speed.py -s`, or with `--first-mysql`. Each measurement prints one line of JSON.
"""

import json
import random
import time

import pytest
from harness import Database, Driver, publish, until
from queues import Queue, write

# The payload's bytes, and the number of events.
SIZES = [(200, 2_000), (200_000, 200)]
WARM_UP_SHARE = 4
HANDLERS = 8


def padded(text: str, size: int) -> str:
    """The same JSON with random white space, which the database cannot compress much."""
    return text + "".join(random.Random(size).choices(" \t\r\n", k=size - len(text)))


def report(request: pytest.FixtureRequest, step: str, events: int, seconds: float) -> None:
    figures = {"library": request.config.getoption("library"), "case": request.node.callspec.id, "step": step}
    print("\n" + json.dumps(figures | {"events_per_s": round(events / seconds)}))


@pytest.mark.parametrize(("size", "events"), SIZES)
def test_publish(request: pytest.FixtureRequest, driver: Driver, db: Database, size: int, events: int) -> None:
    steps = [publish(json=json.dumps(random.Random(size).randbytes(size // 2 - 1).hex()))]

    def write_events(count: int) -> float:
        began = time.monotonic()
        for _ in range(count):
            driver.ok("transaction", steps=steps)
        return time.monotonic() - began

    write_events(events // WARM_UP_SHARE)
    report(request, "publish", events, write_events(events))
    assert db.column(f"SELECT count(*) FROM {db.prefix()}outbox") == [events + events // WARM_UP_SHARE]


@pytest.mark.worker
@pytest.mark.scripts
@pytest.mark.parametrize(("size", "events"), SIZES)
def test_consume(request: pytest.FixtureRequest, queue: Queue, size: int, events: int) -> None:
    queue.open()
    payload = padded(json.dumps([f"sql {write('', '')}"]), size)
    warm_up = events // WARM_UP_SHARE
    for number in range(warm_up + events):
        queue.send(str(number % 100), payload, event_type="script")

    def wait_for(count: int) -> tuple[int, float]:
        until("the events are applied", lambda: queue.db.column("SELECT count(*) FROM effect") >= [count])
        return queue.db.column("SELECT count(*) FROM effect")[0], time.monotonic()

    queue.worker(concurrency=HANDLERS)
    first, began = wait_for(warm_up)
    last, ended = wait_for(warm_up + events)

    report(request, "consume", last - first, ended - began)
    assert last == warm_up + events
