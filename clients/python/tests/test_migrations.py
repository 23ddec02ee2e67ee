"""Django's and Alembic's own commands install exactly what the plain scripts install."""

import subprocess
import sys
from urllib.parse import urlsplit

import psycopg
import pytest

from conftest import with_driver

PARTS = '"outbox", "requests", "audit", "queue"'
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


def test_django(tmp_path, empty_url, url):
    parts = urlsplit(empty_url)
    server = {"USER": parts.username, "PASSWORD": parts.password, "HOST": parts.hostname, "PORT": parts.port}
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": parts.path[1:], **server}
    files = {
        "settings.py": f"DATABASES = {{'default': {default}}}\nINSTALLED_APPS = ['shop']",
        "shop/__init__.py": "",
        "shop/migrations/__init__.py": "",
        "shop/migrations/0001_postbox.py": f"""
from django.db import migrations
from postbox.django import Install

class Migration(migrations.Migration):
    operations = [Install({PARTS}), Install("outbox")]
""",
    }
    run(tmp_path, files, "django", "migrate", "--settings", "settings")
    assert functions(empty_url) == functions(url)


@pytest.mark.parametrize("mode", ["psycopg", "asyncpg", "offline"])
def test_alembic(mode, tmp_path, empty_url, url):
    files = {
        "alembic.ini": "[alembic]\nscript_location = .",
        "env.py": ALEMBIC_ENV,
        "versions/postbox.py": f"""
from postbox.alembic import install

revision, down_revision = "1", None

def upgrade():
    install({PARTS})
""",
    }
    if mode == "offline":
        script = run(tmp_path, files, "alembic", "-x", with_driver(empty_url, "psycopg"), "upgrade", "head", "--sql")
        with psycopg.connect(empty_url, autocommit=True) as connection:
            connection.execute(script)
    else:
        run(tmp_path, files, "alembic", "-x", with_driver(empty_url, mode), "upgrade", "head")
    assert functions(empty_url) == functions(url)
