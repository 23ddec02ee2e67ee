"""The tests' databases. `DATABASE_URL` names a PostgreSQL server on which they may create more."""

import os
import time
import uuid
from contextlib import contextmanager
from urllib.parse import urlsplit

import psycopg
import pytest

import postbox

DEADLINE_S = 60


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
