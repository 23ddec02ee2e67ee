"""A worker declares its consumer, on PostgreSQL and MySQL."""

import asyncio
import json
import os
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial

import asyncpg
import psycopg
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import NullPool, create_engine, make_url
from sqlalchemy.ext.asyncio import create_async_engine

import postbox.asyncpg
import postbox.psycopg
import postbox.pymysql
import postbox.sqlalchemy
from conftest import DEADLINE_S, mysql_database, until, with_driver
from postbox import AsyncConsumer, Consumer, Event, NotInstalled, Outbox, PostboxError, RetryPolicy

EVENTS = """
    INSERT INTO @queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type,
      aggregate_id, event_type, schema_version, content_type, headers)
    VALUES
      ('mail', #1, 1, #1, 'new', false, now(), 'order', 'order', '1', 'order.placed', 1, 'text/plain', '{}'),
      ('mail', #1, 2, #2, 'new', false, now(), 'order', 'order', '1', 'order.paid', 1, 'text/plain', '{}');

    INSERT INTO @queue_lane (consumer, lane, head, due_at)
    VALUES ('mail', #1, 1, '2000-01-01');

    UPDATE @queue_consumer
    SET backoff_ms = 300000, lease_ms = 3600000"""
REMOVE = "BEGIN; DELETE FROM @queue_receiver; DELETE FROM @queue_consumer; COMMIT"
OWN_DECLARATION = """
    SELECT d.options
    FROM @queue_declaration d
    JOIN @queue_worker w ON w.id = d.declarer"""
THREE_FAILURES = """
    CREATE SEQUENCE calls;

    CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
      CASE nextval('calls')
        WHEN 1 THEN RAISE serialization_failure;
        WHEN 2 THEN RAISE deadlock_detected;
        WHEN 3 THEN PERFORM pg_terminate_backend(pg_backend_pid());
        ELSE NULL;
      END CASE;
      RETURN NEW;
    END $$;

    CREATE TRIGGER conflict BEFORE INSERT ON postbox.queue_declaration
    FOR EACH ROW EXECUTE FUNCTION conflict()"""


class Mail:
    """A new queue, for the consumer `mail`."""

    def __init__(self, admin, schema, database):
        self.admin = admin
        self.schema = schema
        self.is_mysql = schema != "postbox"
        self.consumer = partial(Consumer, database, "mail", schema=schema)

    def sql(self, script):
        """`@` is the schema, and `#1` is a UUID. Returns the first column."""
        script = re.sub(r"#(\d)", lambda match: f"{'X' if self.is_mysql else ''}'{match[1] * 32}'", script)
        with self.admin.cursor() as cursor:
            cursor.execute(script.replace("@", f"{self.schema}."))
            return [row[0] for row in cursor.fetchall()] if cursor.description else []

    def place_and_pay(self):
        self.sql(f"{'CALL' if self.is_mysql else 'SELECT'} @subscribe('mail')")
        self.sql(EVENTS)

    def work(self, handler=lambda tx, event: None, **options):
        worker = self.consumer(**options)
        worker.on("order.paid")(handler)
        worker.run(until_empty=True)


@pytest.fixture
def postgres(empty_url):
    with psycopg.connect(empty_url, autocommit=True) as admin:
        admin.execute(postbox.schema_sql("postgres", "queue"))
        yield Mail(admin, "postbox", postbox.psycopg.database(empty_url))


@pytest.fixture
def mysql():
    with mysql_database("queue") as (admin, schema, connect):
        yield Mail(admin, schema, postbox.pymysql.database(connect))


@pytest.fixture(params=["postgres", "mysql"])
def mail(request):
    return request.getfixturevalue(request.param)


def options_of(declarations):
    [text] = declarations
    always_stored = ("worker", "process", "timeout_ms", "order")
    return {key: value for key, value in json.loads(text).items() if key not in always_stored}


@pytest.mark.parametrize(
    ("timeout", "declared"), [(None, 0), (timedelta(microseconds=2_500_001), 2501), (timedelta(days=30), 0)]
)
def test_the_timeout_is_declared(timeout: timedelta | None, declared: int, postgres: Mail) -> None:
    postgres.work(timeout=timeout)
    [options] = postgres.sql("SELECT options FROM @queue_declaration")
    assert json.loads(options)["timeout_ms"] == declared


def test_types_and_policy_are_declared_once_under_the_workers_id(mail):
    seen = []
    mail.place_and_pay()
    [revision] = mail.sql("SELECT revision FROM @queue_consumer")

    retry = RetryPolicy(attempts_max=3, backoff=timedelta(seconds=2), backoff_max=timedelta(days=30), dead_blocks=False)
    worker = mail.consumer(retry=retry, rate="3000/m")
    for event_type, version in [("order.paid", 1), ("order.paid", 2), ("l'été", 1)]:
        worker.on(event_type, schema_version=version)(lambda tx, event: seen.extend(mail.sql(OWN_DECLARATION)))
    worker.run(until_empty=True)

    assert mail.sql("SELECT revision FROM @queue_consumer") == [revision + 1]
    assert options_of(seen) == {
        "event_types": ["l'été", "order.paid"],
        "attempts_max": 3,
        "backoff_ms": 2000,
        "backoff_max_ms": 2_592_000_000,
        "dead_blocks": False,
        "rate": "3000/m",
    }


def test_a_consumer_passes_over_another_type_and_declares_no_policy(mail):
    seen = []
    mail.place_and_pay()
    consumer = mail.consumer()

    @consumer.on("order.paid")
    def send_receipt(tx, event):
        seen.append((options_of(mail.sql(OWN_DECLARATION)), mail.sql("SELECT concurrency FROM @queue_worker")))

    consumer.run(until_empty=True)
    assert seen == [({"event_types": ["order.paid"]}, [8])]
    assert mail.sql("SELECT count(*) FROM @queue") == [0]


@pytest.mark.parametrize(
    ("retry", "stored"),
    [
        (RetryPolicy(dead_blocks=False), {"dead_blocks": False}),
        (RetryPolicy(attempts_max=3), {"attempts_max": 3}),
    ],
)
def test_a_consumers_retry_option_declares_only_its_own_keys(retry, stored, postgres):
    consumer = postgres.consumer(retry=retry)
    consumer.on("order.paid")(print)
    consumer.run(until_empty=True)

    declared = options_of(postgres.sql("SELECT options FROM @queue_declaration"))
    assert declared == {"event_types": ["order.paid"], **stored}


def test_no_worker_changes_the_stored_attempts(mail):
    def stored_attempts():
        return mail.sql("SELECT attempts_max FROM @queue_consumer")

    mail.work()
    assert stored_attempts() == [300]

    mail.sql(f"""{"CALL" if mail.is_mysql else "SELECT"} @declare_consumer('mail', '{{"attempts_max": 3}}')""")
    mail.work(retry=RetryPolicy(dead_blocks=False))
    assert stored_attempts() == [3]

    mail.work(retry=RetryPolicy(attempts_max=5))
    assert stored_attempts() == [3]


def test_a_fallback_declares_all_types(mail):
    worker = mail.consumer()
    worker.on("order.paid")(lambda tx, event: None)
    worker.fallback(lambda tx, event: None)
    worker.run(until_empty=True)

    assert options_of(mail.sql("SELECT options FROM @queue_declaration")) == {"event_types": None}


def test_a_removed_consumer_is_declared_again(mail):
    mail.place_and_pay()
    mail.work(lambda tx, event: mail.sql(REMOVE))

    assert mail.sql("SELECT backoff_ms FROM @queue_consumer") == [1000]


def test_an_invalid_declaration_stops_the_worker(mail, caplog):
    with pytest.raises(PostboxError, match="attempts_max must be") as raised:
        mail.work(retry=RetryPolicy(attempts_max=0))
    with pytest.raises(PostboxError, match="event_types must be"):
        mail.consumer().run(until_empty=True)

    assert raised.value.sqlstate == "PB012"
    assert "keeps trying" not in caplog.text
    assert mail.sql("SELECT count(*) FROM @queue_consumer") == [0]


def test_a_run_until_empty_takes_nothing_from_an_older_queue_and_names_the_migration(mail):
    mail.place_and_pay()
    mail.sql(f"DROP {'PROCEDURE' if mail.is_mysql else 'FUNCTION'} @join_queue")

    with pytest.raises(NotInstalled, match="hint: run `postbox migrate`.*Upgrading from 0.7.0") as raised:
        mail.work()

    assert ("grant EXECUTE" in str(raised.value)) == mail.is_mysql
    assert mail.sql("SELECT count(*) FROM @queue") == [2]


def test_a_worker_waits_for_a_missing_queue_on_one_connection_and_says_so_once(empty_url, caplog):
    with ConnectionPool(empty_url, min_size=1, max_size=1) as pool, ThreadPoolExecutor(1) as thread:
        consumer = Consumer(postbox.psycopg.database(pool.connection), "mail")
        consumer.on("order.paid")(lambda tx, event: consumer.stop())
        run = thread.submit(consumer.run)

        try:
            until(lambda: pool.get_stats().get("requests_num", 0) >= 3)
            with psycopg.connect(empty_url) as migration:
                migration.execute(postbox.schema_sql("postgres", "queue"))
                Mail(migration, "postbox", None).place_and_pay()

            run.result(DEADLINE_S)
        finally:
            consumer.stop()

        assert pool.get_stats()["connections_num"] == 1

    assert caplog.text.count("the worker of mail waits") == 1


def test_conflicts_and_outages_are_retried(postgres):
    postgres.sql(THREE_FAILURES)
    postgres.work()

    assert postgres.sql("SELECT last_value FROM calls") == [4]


def test_a_running_worker_takes_no_further_handler(postgres):
    postgres.place_and_pay()
    worker = postgres.consumer()
    worker.on("order.placed")(lambda tx, event: worker.on("order.paid")(print))
    worker.run(until_empty=True)

    assert "add all handlers before" in postgres.sql("SELECT error FROM @queue WHERE id = 1")[0]


def test_the_other_drivers_commit_their_declarations(postgres, empty_url):
    async def handler(tx, event):
        pass

    async def declare(database):
        worker = AsyncConsumer(database, "mail", retry=RetryPolicy(attempts_max=3))
        worker.on("order.paid")(handler)
        await worker.run(until_empty=True)

    async def declare_all():
        await declare(postbox.psycopg.async_database(empty_url))

        settings = {"default_transaction_isolation": "serializable"}
        async with asyncpg.create_pool(empty_url, min_size=0, server_settings=settings) as pool:
            await declare(postbox.asyncpg.async_database(pool.acquire))

        engine = create_async_engine(with_driver(empty_url, "asyncpg"), poolclass=NullPool)
        await declare(postbox.sqlalchemy.async_database(engine))

    asyncio.run(declare_all())

    engine = create_engine(with_driver(empty_url, "psycopg"), poolclass=NullPool)
    Mail(postgres.admin, "postbox", postbox.sqlalchemy.database(engine)).work()

    assert postgres.sql("SELECT count(*) FROM @queue_declaration") == [4]
    assert postgres.sql("SELECT count(*) FROM @queue_declaration WHERE options::jsonb ->> 'attempts_max' = '3'") == [3]


@pytest.mark.parametrize("charset", ["utf8", "latin1"])
def test_a_narrow_character_set_corrupts_no_event_and_records_a_failure(charset, mysql):
    url = make_url(os.environ["TEST_MYSQL_URL"]).set(drivername="mysql+pymysql", query={"charset": charset})
    worker = Consumer(postbox.sqlalchemy.database(create_engine(url, poolclass=NullPool)), "mail", schema=mysql.schema)
    seen = []

    @worker.fallback
    def handler(tx, event):
        seen.append((event.aggregate_id, tx.exec_driver_sql("SELECT 'é'").scalar()))
        raise ValueError(event.aggregate_id)

    mysql.place_and_pay()
    mysql.sql("UPDATE @queue SET aggregate_id = '📦'")
    worker.run(until_empty=True)
    assert (seen, mysql.sql("SELECT attempts FROM @queue WHERE id = 1")) == ([("📦", "é")], [1])


@pytest.mark.parametrize("charset", ["utf8", "latin1"])
def test_a_narrow_character_set_corrupts_no_published_event(charset):
    with mysql_database("outbox") as (admin, schema, connect), connect(charset=charset) as tx:
        tx.begin()
        Outbox(schema=schema).publish(tx, Event("order", "Zoë 📦", "créé", {"to": "Zoë 📦"}, headers={"by": "Zoë 📦"}))
        tx.commit()

        with admin.cursor() as cursor:
            cursor.execute(f"SELECT aggregate_id, event_type, payload, headers FROM `{schema}`.outbox")
            aggregate_id, event_type, payload, headers = cursor.fetchone()

    assert (aggregate_id, event_type) == ("Zoë 📦", "créé")
    assert (json.loads(payload)["to"], json.loads(headers)["by"]) == ("Zoë 📦", "Zoë 📦")
