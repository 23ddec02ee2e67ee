"""The conformance driver's adapters: each database library, used in its usual way.

Connections keep their driver's default settings, such as autocommit, unless the library's page advises others. Imports
are local, so that a driver loads only the library that it tests.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

POOLER = os.environ.get("POOLER") == "1"
# The default is enough for a worker and five concurrent requests.
POOL_SIZE = int(os.environ.get("POOL_SIZE") or 10)
ENGINE_POOL: dict[str, Any] = {"pool_size": POOL_SIZE, "max_overflow": 0}
PSYCOPG_OPTIONS: dict[str, Any] = {"prepare_threshold": None} if POOLER else {}

# PyMySQL would parse the system's certificates for each connection, which takes 0.1 s. No test server needs them.
os.environ["SSL_CERT_FILE"] = os.devnull


@dataclass
class Adapter:
    is_async: bool
    transaction: Callable[[], Any]
    """A context manager that yields what the library takes as `tx`."""
    connection: Callable[[], Any]
    """The same, outside a transaction."""
    execute: Callable[[Any, str], Any]
    database: Any = None
    pool: Any = None


def _run_cursor(tx: Any, sql: str) -> None:
    with closing(tx.cursor()) as cursor:
        cursor.execute(sql)


async def psycopg(url: str) -> Adapter:
    from psycopg_pool import ConnectionPool

    import postbox.psycopg

    pool = ConnectionPool(url, min_size=1, max_size=POOL_SIZE, kwargs=PSYCOPG_OPTIONS, open=True)

    @contextmanager
    def transaction() -> Iterator[Any]:
        with pool.connection() as connection, connection.transaction():
            yield connection

    return Adapter(False, transaction, pool.connection, _run_cursor, postbox.psycopg.database(pool.connection), pool)


async def psycopg_async(url: str) -> Adapter:
    from psycopg_pool import AsyncConnectionPool

    import postbox.psycopg

    pool = AsyncConnectionPool(url, min_size=1, max_size=POOL_SIZE, kwargs=PSYCOPG_OPTIONS, open=False)
    await pool.open()
    return _async_pool(pool, pool.connection, postbox.psycopg.async_database(pool.connection))


async def asyncpg(url: str) -> Adapter:
    from asyncpg import create_pool

    import postbox.asyncpg

    pool = await create_pool(url, min_size=1, max_size=POOL_SIZE, statement_cache_size=0 if POOLER else 100)
    return _async_pool(pool, pool.acquire, postbox.asyncpg.async_database(pool.acquire))


def _async_pool(pool: Any, connect: Callable[[], Any], database: Any) -> Adapter:
    @asynccontextmanager
    async def transaction() -> Any:
        async with connect() as connection, connection.transaction():
            yield connection

    return Adapter(True, transaction, connect, lambda tx, sql: tx.execute(sql), database, pool)


def _run_text(tx: Any, sql: str) -> Any:
    from sqlalchemy import text

    return tx.execute(text(sql.replace(":", r"\:")))


async def sqlalchemy(url: str, has_session: bool = True) -> Adapter:
    from sqlalchemy import create_engine
    from sqlalchemy.orm import sessionmaker

    from postbox.sqlalchemy import database

    scheme, _, rest = url.partition(":")
    prefix = {"postgres": "postgresql+psycopg:", "mysql": "mysql+pymysql:", "sqlite": "sqlite:///"}[scheme]
    engine = create_engine(prefix + rest, connect_args=PSYCOPG_OPTIONS, **ENGINE_POOL)
    if not has_session:
        return Adapter(False, engine.begin, engine.connect, _run_text, database(engine), engine)
    sessions = sessionmaker(engine)
    unbegun = sessionmaker(engine, autobegin=False)  # any other session begins a transaction by itself
    return Adapter(False, sessions.begin, unbegun, _run_text, database(sessions), engine)


async def sqlalchemy_async_session(url: str) -> Adapter:
    from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

    from postbox.sqlalchemy import async_database

    unprepared = {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: "",
    }
    url = url.replace("postgres:", "postgresql+asyncpg:", 1)
    engine = create_async_engine(url, connect_args=unprepared if POOLER else {}, **ENGINE_POOL)
    sessions = async_sessionmaker(engine)
    unbegun = async_sessionmaker(engine, autobegin=False)  # any other session begins a transaction by itself
    return Adapter(True, sessions.begin, unbegun, _run_text, async_database(sessions), engine)


async def sqlalchemy_async_connection(url: str) -> Adapter:
    from sqlalchemy.ext.asyncio import create_async_engine

    from postbox.sqlalchemy import async_database

    engine = create_async_engine(
        url.replace("postgres:", "postgresql+psycopg:", 1), connect_args=PSYCOPG_OPTIONS, **ENGINE_POOL
    )
    return Adapter(True, engine.begin, engine.connect, _run_text, async_database(engine), engine)


async def django(url: str) -> Adapter:
    from django import setup
    from django.conf import settings
    from django.db import connection, transaction
    from pymysql import install_as_MySQLdb

    import postbox.django

    install_as_MySQLdb()
    parts = urlsplit(url)
    engine = {"postgres": "postgresql", "mysql": "mysql", "sqlite": "sqlite3"}[parts.scheme]
    server = {"NAME": parts.path[1:], "USER": parts.username, "HOST": parts.hostname, "PORT": parts.port}
    found = {"NAME": parts.path} if parts.scheme == "sqlite" else server
    serves_requests = parts.scheme == "postgres"
    default = {"ENGINE": f"django.db.backends.{engine}", "ATOMIC_REQUESTS": serves_requests, **found}
    settings.configure(DATABASES={"default": default}, ALLOWED_HOSTS=["127.0.0.1"], ROOT_URLCONF=__name__)
    setup()

    @contextmanager
    def atomic() -> Iterator[Any]:
        with transaction.atomic():
            yield connection

    return Adapter(False, atomic, lambda: nullcontext(connection), _run_cursor, postbox.django.database())


async def pymysql(url: str) -> Adapter:
    from pymysql import Connection

    import postbox.pymysql

    parts = urlsplit(url)

    def connect() -> Any:
        return Connection(host=parts.hostname, port=parts.port or 3306, user=parts.username, database=parts.path[1:])

    @contextmanager
    def transaction() -> Iterator[Any]:
        with connect() as connection:
            connection.begin()
            try:
                yield connection
            except BaseException:
                connection.rollback()
                raise
            connection.commit()

    return Adapter(False, transaction, connect, _run_cursor, postbox.pymysql.database(connect))


async def sqlite3(url: str) -> Adapter:
    from sqlite3 import connect

    def connection() -> Any:
        return closing(connect(url.removeprefix("sqlite:"), timeout=60))

    @contextmanager
    def transaction() -> Iterator[Any]:
        with connection() as tx, tx:
            tx.execute("BEGIN IMMEDIATE")
            yield tx

    return Adapter(False, transaction, connection, _run_cursor)


ADAPTERS: dict[str, Callable[[str], Any]] = {
    "psycopg": psycopg,
    "psycopg-async": psycopg_async,
    "asyncpg": asyncpg,
    "sqlalchemy-session": sqlalchemy,
    "sqlalchemy-connection": lambda url: sqlalchemy(url, has_session=False),
    "sqlalchemy-async-session": sqlalchemy_async_session,
    "sqlalchemy-async-connection": sqlalchemy_async_connection,
    "sqlalchemy-mysql": sqlalchemy,
    "sqlalchemy-sqlite": sqlalchemy,
    "django": django,
    "django-mysql": django,
    "django-sqlite": django,
    "pymysql": pymysql,
    "sqlite3": sqlite3,
}
