"""What a worker logs and stores about a failure."""

from datetime import timedelta

import pytest

import postbox.psycopg
from conftest import Queue
from postbox import PauseConsumer, ReceivedEvent, TryLater
from postbox._worker.failure_log import FailureLog, Severity

EVENT = ReceivedEvent(event_id="id", event_type="placed")


def test_similar_failures_are_counted_for_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    log = FailureLog("billing")
    for order in range(500):
        log.add([EVENT], f"order {order} has no price", ValueError(order), Severity.FAILED, now=0)
    log.add([EVENT], "the card has expired", ValueError("card"), Severity.FAILED, now=59)
    assert len(caplog.records) == 4

    log.tick(60)
    log.add([EVENT], "order 1 has no price", ValueError(1), Severity.FAILED, now=60)
    assert "497 more failures" in caplog.messages[4]
    assert [record.exc_info[1].args[0] for record in caplog.records] == [0, 1, 2, "card", 499, 1]
    assert {record.levelname for record in caplog.records} == {"ERROR"}


def test_the_groups_are_bounded(caplog: pytest.LogCaptureFixture) -> None:
    log = FailureLog("billing")
    for number in range(500):
        event = ReceivedEvent(event_id="id", event_type=str(number))
        log.add([event], "it failed", ValueError(), Severity.FAILED, now=0)
    log.flush()

    assert "type *: 397 more failures" in caplog.messages[-1]


def test_user_text_forges_no_line_or_command(caplog: pytest.LogCaptureFixture) -> None:
    text = "a\nforged"
    event = ReceivedEvent(event_id="id", event_type=text, aggregate_id=text)
    FailureLog("a; b").add([event], text, ValueError(text), Severity.DEAD, now=0)

    assert "\nforged" not in caplog.text
    assert "--consumer NAME`" in caplog.text


def test_a_traceback_has_no_row_and_no_control_character(caplog: pytest.LogCaptureFixture) -> None:
    error = ValueError("a\x1bb\u202ec\nDETAIL: Failing row contains (secret)")
    error.__cause__ = OSError("the cause\nsecret")
    FailureLog("billing").add([EVENT], "it failed", error, Severity.FAILED, now=0)

    assert "ValueError: a b c" in caplog.text
    assert "OSError: the cause" in caplog.text
    assert "secret" not in caplog.text


def test_a_death_is_logged_and_its_frame_is_stored(queue: Queue, url: str, caplog: pytest.LogCaptureFixture) -> None:
    def charge(tx: object, event: ReceivedEvent) -> None:
        raise ValueError("x" * 5_000)

    queue.allow_attempts(2)
    queue.drain(postbox.psycopg.database(url), charge)

    assert [(record.levelname, record.exc_info[0]) for record in caplog.records] == [("ERROR", ValueError)] * 2
    assert ["the event is dead" in message for message in caplog.messages] == [False, True]
    assert "type raw, aggregate order/1, attempt 2" in caplog.messages[1]
    [stored] = queue.is_dead()
    assert stored.startswith("ValueError: xx")
    assert stored.endswith(", in charge")


@pytest.mark.parametrize("without_transaction", [False, True])
@pytest.mark.parametrize("error", [KeyError("bug"), TryLater(timedelta(0)), PauseConsumer(timedelta(0), "down")])
def test_only_a_failure_is_an_error(
    error: Exception, without_transaction: bool, queue: Queue, url: str, caplog: pytest.LogCaptureFixture
) -> None:
    errors = [error]

    def fail_once(*_: object) -> None:
        if errors:
            raise errors.pop()

    queue.allow_attempts(2)
    queue.drain(postbox.psycopg.database(url), fail_once, without_transaction=without_transaction)

    logged = [record.exc_info[1] for record in caplog.records if record.levelname == "ERROR"]
    assert (errors, logged) == ([], [error] if isinstance(error, KeyError) else [])


def test_a_batch_leaves_the_error_to_its_event(queue: Queue, url: str, caplog: pytest.LogCaptureFixture) -> None:
    seen: list[str] = []

    def fail_first(tx: object, event: ReceivedEvent) -> None:
        seen.append(event.event_id)
        if event.event_id == seen[0] and event.attempts == 0:
            raise KeyError("bug")

    queue.allow_attempts(2)
    queue.drain(postbox.psycopg.database(url), fail_first, events=3, batch=3)

    assert [record.levelname for record in caplog.records] == ["WARNING", "ERROR"]
