"""The SQL that installs postbox's schema. The build copies it into the package."""

from importlib.resources import files
from typing import Literal, get_args

from postbox._executor import Dialect

Part = Literal["outbox", "inbox", "requests", "audit", "queue"]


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
