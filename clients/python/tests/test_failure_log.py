"""What a worker logs and stores about a failure."""

import pytest

import postbox.psycopg
from conftest import Queue
from postbox import ReceivedEvent
from postbox._worker.failure_log import FailureLog

EVENT = ReceivedEvent(event_id="id", event_type="placed")


def test_similar_failures_are_counted_for_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    log = FailureLog("billing")
    for order in range(500):
        log.add([EVENT], f"order {order} has no price", ValueError(), False, now=0)
    log.add([EVENT], "the card has expired", ValueError(), False, now=59)
    assert [bool(record.exc_info) for record in caplog.records] == [True, False, False, True]

    log.tick(60)
    log.add([EVENT], "order 1 has no price", ValueError(), False, now=60)
    assert "497 more failures" in caplog.messages[4]
    assert caplog.records[5].exc_info


def test_the_groups_are_bounded(caplog: pytest.LogCaptureFixture) -> None:
    log = FailureLog("billing")
    for number in range(500):
        log.add([ReceivedEvent(event_id="id", event_type=str(number))], "it failed", None, False, now=0)
    log.flush()

    assert "type *: 397 more failures" in caplog.messages[-1]


def test_user_text_forges_no_line_or_command(caplog: pytest.LogCaptureFixture) -> None:
    text = "a\nforged"
    event = ReceivedEvent(event_id="id", event_type=text, aggregate_id=text)
    FailureLog("a; b").add([event], text, ValueError(text), True, now=0)

    assert "\nforged" not in caplog.text
    assert "--consumer NAME`" in caplog.text


def test_a_traceback_has_no_row_and_no_control_character(caplog: pytest.LogCaptureFixture) -> None:
    error = ValueError("a\x1bb\u202ec\nDETAIL: Failing row contains (secret)")
    error.__cause__ = OSError("the cause\nsecret")
    FailureLog("billing").add([EVENT], "it failed", error, False, now=0)

    assert "ValueError: a b c" in caplog.text
    assert "OSError: the cause" in caplog.text
    assert "secret" not in caplog.text


def test_a_death_is_logged_and_its_frame_is_stored(queue: Queue, url: str, caplog: pytest.LogCaptureFixture) -> None:
    def charge(tx: object, event: ReceivedEvent) -> None:
        raise ValueError("x" * 5_000)

    queue.allow_attempts(2)
    queue.drain(postbox.psycopg.database(url), charge)

    assert [record.levelname for record in caplog.records] == ["WARNING", "ERROR"]
    assert "type raw, aggregate order/1, attempt 2" in caplog.messages[1]
    [stored] = queue.is_dead()
    assert stored.startswith("ValueError: xx")
    assert stored.endswith(", in charge")
