"""Commit order on MySQL and MariaDB, where `publish` locks the aggregate."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import TEXT, connect_mysql, effect, event, publish, unique, until

pytestmark = pytest.mark.mysql

WAITING_WRITERS = """
    SELECT count(*)
    FROM information_schema.processlist
    WHERE db = %s AND id <> connection_id() AND info LIKE '%%INSERT%%outbox_sequence%%'"""


@pytest.fixture
def sql_writer(db):
    """Publishes from plain SQL, in a transaction that stays open until `commit`."""
    with connect_mysql(db.name) as connection:
        connection.begin()
        yield connection


@pytest.fixture
def background():
    pool = ThreadPoolExecutor()
    yield pool
    pool.shutdown(wait=False)


def publish_in_sql(db, connection, aggregate_id, event_type):
    connection.cursor().execute(f"CALL {db.prefix()}publish('order', %s, %s, '{{}}')", (aggregate_id, event_type))


def wait_until_blocked(db, call):
    until("the writer waits or has ended", lambda: call.done() or db.column(WAITING_WRITERS, db.name) == [1])


def test_writers_that_publish_first_keep_commit_order(db, driver, sql_writer, background):
    publish_in_sql(db, sql_writer, TEXT, "sql")
    call = background.submit(driver.run, publish(aggregate_id=TEXT, event_type="library"), effect("library"))
    wait_until_blocked(db, call)

    # Each writer's last statement is its effect, so the effects are in commit order.
    sql_writer.cursor().execute(effect("sql")["sql"])
    sql_writer.commit()
    call.result()

    assert [row["event_type"] for row in db.outbox()] == db.effects()


def test_an_unordered_event_and_another_aggregate_do_not_wait(db, driver, sql_writer):
    publish_in_sql(db, sql_writer, "busy", "uncommitted")

    driver.run(publish(aggregate_id="busy", ordered=False), publish(aggregate_id="other"))
    assert len(db.outbox()) == 2


def test_a_batch_locks_its_aggregates_in_sorted_order(db, driver, sql_writer, background):
    # UTF-16 and signed bytes would sort these differently.
    for held, wanted in [("a", "\uff5e"), ("\uff5e", "🎉")]:
        sql_writer.begin()
        publish_in_sql(db, sql_writer, held, "sql")
        batch = {"do": "publish_all", "events": [event(aggregate_id=wanted), event(aggregate_id=held)]}
        call = background.submit(driver.run, batch)
        wait_until_blocked(db, call)

        # This would deadlock if the batch had begun with its first event.
        publish_in_sql(db, sql_writer, wanted, "sql")
        sql_writer.commit()
        call.result()

        assert [row["aggregate_id"] for row in db.outbox()][-4:] == [held, wanted, wanted, held]


def test_a_writer_with_only_the_insert_privilege_is_told_its_grant(db, start):
    user = unique()
    account = f"{user}@'127.0.0.1'"
    db.sql(f"CREATE USER {account}")
    db.sql(f"GRANT ALL ON {db.name}.* TO {account}")
    db.sql(f"GRANT INSERT ON postbox.outbox TO {account}")
    writer = start(url=re.sub(r"//\w+@", f"//{user}@", db.url))

    message = writer.ask("transaction", steps=[publish()])["message"]
    assert db.outbox() == []

    [grant] = re.findall("GRANT .* TO", message)
    db.sql(f"{grant} {account}")
    writer.run(publish())
    assert len(db.outbox()) == 1
