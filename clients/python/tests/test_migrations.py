"""Django's and Alembic's own commands install exactly what the plain scripts install, and subscribe consumers."""

import io
import subprocess
import sys

import psycopg
import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import NullPool, create_engine

import postbox.alembic
from conftest import django_database, mysql_schema, with_driver

PARTS = '"outbox", "requests", "audit", "queue"'
CONSUMERS = ["billing", 'o\'brien "100%" %s %(x)s :name \\:a \\x41 $1 ?; -- é']
RETRY = "RetryPolicy(attempts_max=3, backoff=timedelta(seconds=2))"
OPTIONS = f"""event_types={CONSUMERS}, topics="all", retry={RETRY}, rate='14/s'"""
DECLARED = {"event_types": CONSUMERS, "topics": None, "attempts_max": 3, "backoff_ms": 2000, "rate": "14/s"}
ALEMBIC_ENV = """
import asyncio
from alembic import context
from sqlalchemy.ext.asyncio import create_async_engine

def migrate(connection=None, **options):
    context.configure(connection, **options)
    with context.begin_transaction():
        context.run_migrations()

async def online(url):
    async with create_async_engine(url).connect() as connection:
        await connection.run_sync(migrate)

url = context.get_x_argument()[0]
if context.is_offline_mode():
    migrate(url=url, literal_binds=True, dialect_opts={"paramstyle": "named"})
else:
    asyncio.run(online(url))
"""


def functions(url):
    with psycopg.connect(url) as connection:
        sql = "SELECT pg_get_functiondef(oid) FROM pg_proc WHERE pronamespace = 'postbox'::regnamespace ORDER BY 1"
        return connection.execute(sql).fetchall()


def run(folder, files, *command):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(content)
    return subprocess.run([sys.executable, "-m", *command], cwd=folder, check=True, stdout=subprocess.PIPE).stdout


def run_script(url, script):
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(script)


def subscribers(url):
    with psycopg.connect(url) as connection:
        rows = connection.execute("SELECT consumer FROM postbox.queue_consumer WHERE is_subscribed ORDER BY 1")
        return [consumer for (consumer,) in rows]


def declarations(url):
    with psycopg.connect(url) as connection:
        return connection.execute("SELECT consumer, options::json FROM postbox.queue_declaration").fetchall()


def django_project(url, operations):
    return {
        "settings.py": f"DATABASES = {{'default': {django_database(url)}}}\nINSTALLED_APPS = ['shop']",
        "shop/__init__.py": "",
        "shop/migrations/__init__.py": "",
        "shop/migrations/0001_postbox.py": f"""
from datetime import timedelta
from django.db import migrations
from postbox import RetryPolicy
from postbox.django import Install, Setup, Subscribe

class Migration(migrations.Migration):
    operations = {operations}
""",
    }


def manage(folder, files, *command):
    return run(folder, files, "django", *command, "--settings", "settings")


def test_django(tmp_path, empty_url, url):
    manage(tmp_path, django_project(empty_url, f'[Install({PARTS}), Install("outbox")]'), "migrate")
    assert functions(empty_url) == functions(url)


def assert_is_set_up(url):
    with psycopg.connect(url) as connection:
        assert connection.execute("SELECT postbox.commit_order()").fetchone() == (True,)
        assert connection.execute("SELECT count(*) FROM postbox.queue, postbox.outbox").fetchone() == (0,)


def test_the_setup_script_can_run_twice(empty_url):
    for _ in range(2):
        run_script(empty_url, postbox.setup_sql("postgres"))
        assert_is_set_up(empty_url)


def test_the_setup_script_installs_both_parts_on_mysql():
    with mysql_schema(postbox.setup_sql("mysql")) as (admin, schema, _), admin.cursor() as cursor:
        cursor.execute(f"SELECT count(*) FROM {schema}.queue, {schema}.outbox")
        assert cursor.fetchone() == (0,)


def test_djangos_setup_can_run_twice(tmp_path, empty_url):
    manage(tmp_path, django_project(empty_url, "[Setup(), Setup()]"), "migrate")
    assert_is_set_up(empty_url)


def test_alembics_setup_can_run_twice(empty_url):
    engine = create_engine(with_driver(empty_url, "psycopg"), poolclass=NullPool)
    with engine.begin() as connection, Operations.context(MigrationContext.configure(connection)):
        postbox.alembic.setup()
        postbox.alembic.setup()

    assert_is_set_up(empty_url)


def test_setup_names_a_database_that_it_does_not_support():
    with pytest.raises(ValueError, match="SQLite has no queue"):
        postbox.setup_sql("sqlite")
    with pytest.raises(ValueError, match="no setup for the database 'postgresql'"):
        postbox.setup_sql("postgresql")

    for dialect, message in [("sqlite", "SQLite has no queue"), ("mysql", "hint: run `postbox setup`")]:
        context = MigrationContext.configure(dialect_name=dialect, opts={"as_sql": True})
        with Operations.context(context), pytest.raises(TypeError, match=message):
            postbox.alembic.setup()


@pytest.mark.parametrize("mode", ["migrate", "sqlmigrate"])
def test_django_subscribes_and_reverses(mode, tmp_path, empty_url):
    run_script(empty_url, postbox.schema_sql("postgres", "queue"))
    files = django_project(
        empty_url, f"[Subscribe(name) for name in {CONSUMERS * 2}] + [Subscribe('billing', {OPTIONS})]"
    )

    if mode == "migrate":
        manage(tmp_path, files, "migrate")
    else:
        run_script(empty_url, manage(tmp_path, files, "sqlmigrate", "shop", "0001"))
    assert subscribers(empty_url) == CONSUMERS
    assert declarations(empty_url) == [("billing", DECLARED)]

    if mode == "migrate":
        manage(tmp_path, files, "migrate", "shop", "zero")
    else:
        run_script(empty_url, manage(tmp_path, files, "sqlmigrate", "shop", "0001", "--backwards"))
    assert subscribers(empty_url) == []


def test_django_squashes_a_declaration(tmp_path, empty_url):
    files = django_project(empty_url, f"[Install('queue'), Subscribe('billing', {OPTIONS})]")
    manage(tmp_path, files, "squashmigrations", "shop", "0001", "--no-input")

    assert b"Applying shop.0001_squashed" in manage(tmp_path, files, "migrate")
    assert declarations(empty_url) == [("billing", DECLARED)]


def test_a_rate_is_declared_without_any_other_option() -> None:
    script = io.StringIO()
    context = MigrationContext.configure(dialect_name="postgresql", opts={"as_sql": True, "output_buffer": script})
    with Operations.context(context):
        postbox.alembic.subscribe("billing", rate="14/s")

    assert "declare_consumer" in script.getvalue()


def test_one_name_is_not_taken_for_a_list_of_letters():
    with Operations.context(MigrationContext.configure(dialect_name="postgresql", opts={"as_sql": True})):
        with pytest.raises(TypeError, match="pass a list"):
            postbox.alembic.subscribe("billing", event_types="order.paid")


def test_django_follows_the_router(tmp_path, empty_url):
    """Either direction would fail if it ran, because the database has no queue."""
    files = django_project(empty_url, '[Subscribe("billing")]')
    files["settings.py"] += """
class Elsewhere:
    def allow_migrate(self, db, app_label, **hints):
        return app_label != "shop"

DATABASE_ROUTERS = [Elsewhere()]
"""

    assert b"Applying shop.0001_postbox" in manage(tmp_path, files, "migrate")
    assert b"Unapplying shop.0001_postbox" in manage(tmp_path, files, "migrate", "shop", "zero")


def test_subscribing_needs_postgresql():
    with Operations.context(MigrationContext.configure(dialect_name="mysql", opts={"as_sql": True})):
        with pytest.raises(TypeError, match="the database is mysql; hint: .*CALL postbox.subscribe"):
            postbox.alembic.subscribe("billing")


@pytest.mark.parametrize("mode", ["psycopg", "asyncpg", "offline"])
def test_alembic(mode, tmp_path, empty_url, url):
    files = {
        "alembic.ini": "[alembic]\nscript_location = .",
        "env.py": ALEMBIC_ENV,
        "versions/postbox.py": f"""
from datetime import timedelta
from postbox import RetryPolicy
from postbox.alembic import install, subscribe, unsubscribe

revision, down_revision = "1", None

def upgrade():
    install({PARTS})
    for name in {CONSUMERS * 2}:
        subscribe(name)
    subscribe("billing", {OPTIONS})

def downgrade():
    for name in {CONSUMERS}:
        unsubscribe(name)
""",
    }

    def alembic(command, start, target):
        if mode == "offline":
            arguments = ["-x", with_driver(empty_url, "psycopg"), command, f"{start}:{target}", "--sql"]
            run_script(empty_url, run(tmp_path, files, "alembic", *arguments))
        else:
            run(tmp_path, files, "alembic", "-x", with_driver(empty_url, mode), command, target)

    alembic("upgrade", "base", "head")
    assert functions(empty_url) == functions(url)
    assert subscribers(empty_url) == CONSUMERS
    assert declarations(empty_url) == [("billing", DECLARED)]

    alembic("downgrade", "head", "base")
    assert subscribers(empty_url) == []
