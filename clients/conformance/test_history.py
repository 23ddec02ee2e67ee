"""Events from a backfill or a rebuild. A repeat runs the handler's own writes again, and nothing else."""

from datetime import UTC, datetime

import pytest
from queues import Queue, write

pytestmark = [pytest.mark.worker, pytest.mark.scripts]


def test_a_handler_sees_when_its_event_was_published_and_whether_it_is_from_a_backfill(queue: Queue) -> None:
    queue.register(attempts_max=1)
    time = datetime(2023, 11, 14, 22, 13, 20, 123_000, UTC)
    backfilled = queue.add("backfilled", "describe", published_at=time, is_backfill=True)
    without_time = queue.add("without a time", "describe", received_at=time.replace(second=21))

    assert queue.run_until_empty() in ({}, {"ok": None})
    assert queue.written(backfilled) == "1700000000123 true"
    assert queue.written(without_time) == "1700000001123 false"


@pytest.mark.parametrize("batch", [1, 10])
def test_only_a_repeats_own_transaction_publishes_nothing(queue: Queue, batch: int) -> None:
    queue.register(attempts_max=1)
    queue.add("before", "publish old")
    script = [f"sql {write('repeat', 'a')}", "publish old", "elsewhere other", "publish new"]
    queue.add("repeat", *script, is_repeat=True, is_backfill=True)
    queue.add("after", "publish old", "publish new")

    queue.worker(batch=batch)
    assert (queue.settled(), queue.written("repeat")) == ({}, "a"), queue.errors()

    published = sorted((row["aggregate_id"], row["aggregate_seq"]) for row in queue.db.outbox())
    assert published == [("new", 1), ("old", 1), ("old", 2), ("other", 1)]


def test_a_repeat_skips_a_handler_without_a_transaction(queue: Queue) -> None:
    queue.register(attempts_max=1)
    repeat = queue.add("repeat", "permanent", event_type="call", is_repeat=True, is_backfill=True)
    first_delivery = queue.add("first delivery", event_type="call", is_backfill=True)

    worker = queue.worker(without_transaction=True)
    assert queue.settled() == {}

    worker.logs(f"call {first_delivery};")
    assert f"call {repeat};" not in worker.log
