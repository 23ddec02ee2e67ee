"""The tests' databases. `DATABASE_URL` names a PostgreSQL server on which they may create more."""

import os
import time
import uuid
from contextlib import contextmanager
from urllib.parse import urlsplit

import django
import psycopg
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connections
from django.test import override_settings

import postbox

DEADLINE_S = 60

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


def until(condition):
    deadline = time.monotonic() + DEADLINE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)  # the step of a wait
    return result


def with_driver(url, driver):
    return urlsplit(url)._replace(scheme=f"postgresql+{driver}").geturl()


@contextmanager
def new_database():
    server, name = os.environ["DATABASE_URL"], f"python_{uuid.uuid4().hex}"
    with psycopg.connect(server, autocommit=True) as admin:
        admin.execute(f"CREATE DATABASE {name}")
        try:
            yield urlsplit(server)._replace(path=f"/{name}").geturl()
        finally:
            admin.execute(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.fixture
def empty_url():
    with new_database() as url:
        yield url


@pytest.fixture(scope="session")
def url():
    """A database with all parts and the table `effect`."""
    with new_database() as url:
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


def counts(db):
    """The numbers of effects and of events."""
    return db.execute("SELECT (SELECT count(*) FROM effect), (SELECT count(*) FROM postbox.outbox)").fetchone()


@pytest.fixture(scope="module")
def django_site(request, url):
    """Points Django at the database, and at the test module's `urlpatterns`."""
    parts = urlsplit(url)
    server = {"USER": parts.username, "PASSWORD": parts.password, "HOST": parts.hostname, "PORT": parts.port}
    for alias in connections:
        connections.settings[alias].update(NAME=parts.path[1:], **server)
    call_command("migrate", verbosity=0)

    with override_settings(ROOT_URLCONF=request.module.__name__):
        yield
    connections.close_all()


ENQUEUE = """SELECT postbox.queue_enqueue(%s, NULL, 1, ARRAY[gen_random_uuid()], ARRAY[gen_random_uuid()], '{new}',
  '{NULL}', '{order}', '{raw}', '{order}', '{1}', '{NULL}', '{1}', '{application/json}', ARRAY['{}'::json], '{NULL}')"""


class Queue:
    """A new consumer with one attempt and a lease that outlasts the test."""

    def __init__(self, db):
        self.db = db
        self.name = uuid.uuid4().hex
        db.execute("INSERT INTO postbox.queue_consumer VALUES (%s, 1, 0, 0, 3600000, true)", [self.name])
        db.execute("INSERT INTO postbox.queue_receiver (consumer) VALUES (%s)", [self.name])

    def send(self):
        self.db.execute(ENQUEUE, [self.name])

    def is_dead(self):
        sql = "SELECT error FROM postbox.queue_event WHERE consumer = %s AND state = 'dead'"
        return self.db.execute(sql, [self.name]).fetchone()


@pytest.fixture
def queue(db):
    return Queue(db)
