"""Gives each test a database as `postbox migrate` leaves it. Migrating for each test would take most of a run."""

from pathlib import Path

import pymysql
import pytest
from harness import Database, until

UNKNOWN_SESSION = 1094

MYSQL_TABLES = """
    SELECT concat('`', table_schema, '`.`', table_name, '`')
    FROM information_schema.tables
    WHERE table_schema IN (%s, %s) AND table_type = 'BASE TABLE'"""
MYSQL_COUNTING_TABLES = """
    SELECT concat('`', table_schema, '`.`', table_name, '`')
    FROM information_schema.columns
    WHERE table_schema IN (%s, %s) AND extra = 'auto_increment'"""
MYSQL_OTHER_SESSIONS = """
    SELECT id
    FROM information_schema.processlist
    WHERE db IN (%s, %s) AND id <> connection_id()"""


class Databases:
    def __init__(self, folders: pytest.TempPathFactory) -> None:
        self.folders = folders
        self.template: Database | None = None
        self.reused: ReusedMysql | None = None

    def new(self, kind: str) -> Database:
        """A database that no other test gets. PostgreSQL copies it from a template."""
        if kind != "postgres":
            return Database(kind, self.new_folder())

        if not self.template:
            self.template = Database(kind, self.new_folder())
            self.template.connection.close()
        return Database(kind, self.new_folder(), template=self.template.name)

    def borrow(self, kind: str) -> Database:
        """A database until the next call. MySQL has no templates, so the test must not alter postbox's objects."""
        if kind != "mysql":
            return self.new(kind)

        if self.reused:
            self.reused.reset()
        else:
            self.reused = ReusedMysql(self.new(kind))
        return self.reused.db

    def new_folder(self) -> Path:
        return self.folders.mktemp("database")


class ReusedMysql:
    """Remembers the tables and rows of a new database, and restores them."""

    def __init__(self, db: Database) -> None:
        self.db = db
        self.names = (db.name, db.schema)
        self.rows = {table: db.sql(f"SELECT * FROM {table}") for table in db.column(MYSQL_TABLES, *self.names)}
        self.counting_tables = db.column(MYSQL_COUNTING_TABLES, *self.names)

    def reset(self) -> None:
        self.db.connect()
        self.db.configure("")
        until("the previous test's sessions have ended", lambda: not self.kill_other_sessions())

        self.db.sql("SET foreign_key_checks = 0")
        for table in self.db.column(MYSQL_TABLES, *self.names):
            self.restore(table)
        self.db.sql("SET foreign_key_checks = 1")

    def kill_other_sessions(self) -> list[int]:
        sessions: list[int] = self.db.column(MYSQL_OTHER_SESSIONS, *self.names)
        for session in sessions:
            try:
                self.db.sql(f"KILL {session}")
            except pymysql.OperationalError as error:
                if error.args[0] != UNKNOWN_SESSION:  # it has just ended by itself
                    raise
        return sessions

    def restore(self, table: str) -> None:
        if table not in self.rows:
            self.db.sql(f"DROP TABLE {table}")
            return

        # TRUNCATE is slower, but it also resets an automatic key.
        self.db.sql(f"TRUNCATE {table}" if table in self.counting_tables else f"DELETE FROM {table}")
        for row in self.rows[table]:
            self.db.sql(f"INSERT INTO {table} VALUES %s", row)
