"""The tests' databases. They are created on the servers in `TEST_DATABASE_URL` and `TEST_MONGODB_URL`."""

import os
import re
import time
import uuid
from collections import Counter
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import django
import psycopg
import pymysql
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connections
from django.test import override_settings
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import create_engine, make_url

import postbox

DEADLINE_S = 60

# `DROP DATABASE .. WITH (FORCE)` can fail for an ordinary user while autovacuum is in the database.
DISCONNECT = """
    SELECT pg_terminate_backend(pid)
    FROM pg_stat_activity
    WHERE datname = %s AND usename = session_user"""

settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={
        "default": {"ENGINE": "django.db.backends.postgresql", "ATOMIC_REQUESTS": True},
        "replica": {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None},
    },
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "rest_framework.authtoken", "postbox.django"],
    REST_FRAMEWORK={
        "DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework.authentication.TokenAuthentication"],
        "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
    },
    SECRET_KEY="test",
    SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies",
)
django.setup()


def pytest_terminal_summary(terminalreporter):
    """Prints each reason for a skip once. pytest's own `-rs` repeats it for every test."""
    reasons = Counter(report.longrepr[2] for report in terminalreporter.stats.get("skipped", []))
    for reason, count in reasons.items():
        terminalreporter.write_line(f"{count} skipped: {reason.removeprefix('Skipped: ')}", yellow=True)


@pytest.fixture(scope="session", autouse=True)
def source_in_subprocesses():
    """Makes the programs that tests start import the same source as the tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(postbox.__file__).parents[1]), prepend=os.pathsep)
        yield


def server_url(variable, server):
    """Returns the variable's value. Without one, the test is skipped, unless databases are required."""
    if url := os.environ.get(variable):
        return url

    reason = f"{variable} is not set; hint: set it to the URL of {server}"
    if os.environ.get("TEST_REQUIRE_DATABASES") == "1":
        pytest.fail(f"TEST_REQUIRE_DATABASES is 1, but {reason}", pytrace=False)

    # A contributor without this server can still run the other tests. CI requires the databases.
    pytest.skip(reason)


def until(condition):
    deadline = time.monotonic() + DEADLINE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)  # the step of a wait
    return result


def with_driver(url, driver):
    return re.sub(r"^\w+", f"postgresql+{driver}", url)


def with_database(url, name):
    """`urlunsplit` would drop the `//` of a URL without a host. A parameter `dbname` would win over the path."""
    server, query = re.fullmatch(r"(\w+://[^/?]*)[^?]*\??(.*)", url).groups()
    parameters = [parameter for parameter in query.split("&") if not parameter.startswith("dbname=")]
    return f"{server}/{name}?{'&'.join(parameters)}".removesuffix("?")


def django_database(url):
    """The URL as an entry of Django's `DATABASES`."""
    options = conninfo_to_dict(url)
    name = options.pop("dbname")
    return {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": options}


@pytest.fixture(scope="session")
def postgres_url():
    url = server_url("TEST_DATABASE_URL", "a PostgreSQL server on which you may create databases")
    psycopg.connect(url, connect_timeout=DEADLINE_S).close()  # only the first test waits for an unreachable server
    return url


@contextmanager
def new_database(server):
    name = f"postbox_test_{uuid.uuid4().hex}"
    with psycopg.connect(server, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
        try:
            yield with_database(server, name)
        finally:
            admin.execute(DISCONNECT, [name])
            admin.execute(f"DROP DATABASE {name}")


@pytest.fixture
def empty_url(postgres_url):
    with new_database(postgres_url) as url:
        yield url


@pytest.fixture(scope="session")
def url(postgres_url):
    """A database with all parts and the table `effect`."""
    with new_database(postgres_url) as url:
        with psycopg.connect(url) as connection:
            for part in ["outbox", "requests", "audit", "queue"]:
                connection.execute(postbox.schema_sql("postgres", part))
            connection.execute("CREATE TABLE effect (id int PRIMARY KEY DEFERRABLE INITIALLY DEFERRED)")
        yield url


@pytest.fixture
def db(url):
    """An autocommit connection, with no effects, events or receipts."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("DELETE FROM effect; DELETE FROM postbox.outbox; DELETE FROM postbox.request")
        yield connection


@pytest.fixture
def engine(url):
    engine = create_engine(with_driver(url, "psycopg"))
    yield engine
    engine.dispose()


@pytest.fixture(autouse=True)
def nothing_is_logged_yet(monkeypatch):
    monkeypatch.setattr("postbox._call_site._warned", set())


def mysql_database(part):
    return mysql_schema(postbox.schema_sql("mysql", part))


@contextmanager
def mysql_schema(script):
    """Yields an autocommit connection, the name of a new schema that the script fills, and a function that connects."""
    url = make_url(server_url("TEST_MYSQL_URL", "a MySQL or MariaDB server on which you may create databases"))
    connect = partial(pymysql.connect, **url.translate_connect_args(username="user"))
    schema = f"postbox_test_{uuid.uuid4().hex}"

    # The server finds the end of a routine without the command-line client's delimiters.
    script = re.sub(r"(?m)^DELIMITER .*", "", script).replace(";;", ";")
    with closing(connect(autocommit=True, client_flag=pymysql.constants.CLIENT.MULTI_STATEMENTS)) as admin:
        with admin.cursor() as cursor:
            cursor.execute(script.replace("`postbox`", schema))

        yield admin, schema, connect
        admin.query(f"DROP DATABASE {schema}")


def counts(db):
    """The numbers of effects and of events."""
    return db.execute("SELECT (SELECT count(*) FROM effect), (SELECT count(*) FROM postbox.outbox)").fetchone()


@pytest.fixture(scope="module")
def django_site(request, url):
    """Points Django at the database, and at the test module's `urlpatterns`."""
    for alias in connections:
        connections.settings[alias].update(django_database(url))
    call_command("migrate", verbosity=0)

    with override_settings(ROOT_URLCONF=request.module.__name__):
        yield
    connections.close_all()


ENQUEUE = """SELECT postbox.queue_store(%s, NULL, 1, ARRAY[gen_random_uuid()], ARRAY[gen_random_uuid()], '{new}',
  '{NULL}', '{order}', ARRAY[%s], '{order}', '{1}', '{NULL}', '{1}', '{application/json}', ARRAY['{}'::json], '{NULL}',
  NULL)"""


class Queue:
    """A new consumer with one attempt and a lease that outlasts the test."""

    def __init__(self, db):
        self.db = db
        self.name = uuid.uuid4().hex
        db.execute("INSERT INTO postbox.queue_consumer VALUES (%s, 1, 0, 0, 3600000, true)", [self.name])
        db.execute("INSERT INTO postbox.queue_receiver (consumer) VALUES (%s)", [self.name])

    def send(self, event_type="raw"):
        self.db.execute(ENQUEUE, [self.name, event_type])

    def allow_attempts(self, count):
        self.db.execute("UPDATE postbox.queue_consumer SET attempts_max = %s WHERE consumer = %s", [count, self.name])

    def drain(self, database, handler, events=1, without_transaction=False, concurrency=1, **options):
        """Sends events, and runs a worker until the queue is empty. Await the result if the database is async."""
        for _ in range(events):
            self.send()

        cls = postbox.AsyncConsumer if isinstance(database, postbox.AsyncDatabase) else postbox.Consumer
        worker = cls(database, self.name, concurrency=concurrency, **options)
        worker.on("raw", without_transaction=without_transaction)(handler)
        return worker.run(until_empty=True)

    def is_dead(self):
        sql = "SELECT error FROM postbox.queue_event WHERE consumer = %s AND state = 'dead'"
        return self.db.execute(sql, [self.name]).fetchone()


@pytest.fixture
def queue(db):
    return Queue(db)
