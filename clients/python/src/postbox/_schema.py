"""The SQL that migrations run. The build copies the schema's scripts into the package."""

import re
from importlib.resources import files
from typing import Literal, get_args

from postbox._declaration import Names, RetryPolicy, declaration_json
from postbox._executor import Dialect

Part = Literal["outbox", "inbox", "requests", "audit", "queue"]

# Drivers and SQLAlchemy read `%` and `:name` as parameters, and Alembic's offline mode replaces tabs.
_NEEDS_ESCAPE = re.compile(r"['\\%\x00-\x1f]|:(?! )")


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
    """The script as one statement, which every driver can run, and which is atomic even outside a transaction."""
    if vendor != "postgresql":
        raise TypeError(f"this migration needs PostgreSQL, but the database is {vendor}; hint: run `postbox migrate`")
    return f"DO $install$ BEGIN EXECUTE $script$\n{schema_sql('postgres', part)}\n$script$; END $install$"


def subscribe_statement(
    vendor: str, consumer: str, event_types: Names | None, topics: Names | None, retry: RetryPolicy | None
) -> str:
    if event_types is None and topics is None and retry is None:
        return _call(vendor, "subscribe", consumer)
    return _call(vendor, "declare_consumer", consumer, declaration_json(event_types, retry, topics=topics))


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
