"""The SQL that migrations run. The build copies the schema's scripts into the package."""

import re
from importlib.resources import files
from typing import Literal, get_args

from postbox._declaration import Names, RetryPolicy, declaration_json
from postbox._executor import Dialect

Part = Literal["outbox", "inbox", "requests", "audit", "queue"]

# Drivers and SQLAlchemy read `%` and `:name` as parameters, and Alembic's offline mode replaces tabs.
_NEEDS_ESCAPE = re.compile(r"['\\%\x00-\x1f]|:(?! )")
_NO_QUEUE = "SQLite has no queue, so it cannot be set up for consumers; hint: run `postbox migrate outbox`"


def setup_sql(database: Literal["postgres", "mysql"]) -> str:
    """Returns the script that installs the outbox and the queue. On PostgreSQL, it also turns commit order on.

    Run PostgreSQL's script in one transaction. It also upgrades, and is safe to run again. Run the script for MySQL and
    MariaDB once, with their command-line client, and upgrade with the command `postbox setup`.

    Raises `ValueError` for any other database.
    """
    if database not in ("postgres", "mysql"):
        unknown = f'postbox has no setup for the database {database!r}; hint: pass "postgres" or "mysql"'
        raise ValueError(_NO_QUEUE if database == "sqlite" else unknown)

    return schema_sql(database, "queue") + schema_sql(database, "outbox")


def schema_sql(database: Dialect, part: Part) -> str:
    """Returns the script that installs a part of the schema `postbox`, as `postbox migrate PART --print` does.

    `database` is `postgres`, `mysql` or `sqlite`. Raises `ValueError` if that database has no such part.
    """
    if database in get_args(Dialect) and part in get_args(Part):
        script = files("postbox") / "sql" / database / f"{part}.sql"
        if script.is_file():
            return script.read_bytes().decode()
    raise ValueError(f"postbox has no part {part!r} for the database {database!r}")


def migration_statement(vendor: str, part: Part) -> str:
    if vendor != "postgresql":
        raise TypeError(f"this migration needs PostgreSQL, but the database is {vendor}; hint: run `postbox migrate`")
    return _one_statement(schema_sql("postgres", part))


def setup_statement(vendor: str) -> str:
    if vendor == "sqlite":
        raise TypeError(_NO_QUEUE)
    if vendor != "postgresql":
        raise TypeError(f"this migration needs PostgreSQL, but the database is {vendor}; hint: run `postbox setup`")
    return _one_statement(setup_sql("postgres"))


def _one_statement(script: str) -> str:
    """Every driver can run the result, and it is atomic even outside a transaction."""
    return f"DO $install$ BEGIN EXECUTE $script$\n{script}\n$script$; END $install$"


def subscribe_statement(
    vendor: str,
    consumer: str,
    event_types: Names | None,
    topics: Names | None,
    retry: RetryPolicy | None,
    rate: str | None,
) -> str:
    if event_types is None and topics is None and retry is None and rate is None:
        return _call(vendor, "subscribe", consumer)
    return _call(vendor, "declare_consumer", consumer, declaration_json(event_types, retry, rate=rate, topics=topics))


def unsubscribe_statement(vendor: str, consumer: str) -> str:
    return _call(vendor, "unsubscribe", consumer)


def _call(vendor: str, routine: str, *arguments: str) -> str:
    """A call without parameters, so that a migration tool can also print it as a script."""
    if vendor != "postgresql":
        placeholders = ", ".join(["'NAME'", "'OPTIONS'"][: len(arguments)])
        raise TypeError(
            f"this migration needs PostgreSQL, but the database is {vendor}; "
            f"hint: on MySQL and MariaDB, run `CALL postbox.{routine}({placeholders})`"
        )
    return f"SELECT postbox.{routine}({', '.join(map(_literal, arguments))})"


def _literal(text: str) -> str:
    escaped = _NEEDS_ESCAPE.sub(lambda match: f"\\x{ord(match[0]):02x}", text)
    return f"'{text}'" if escaped == text else f"E'{escaped}'"
