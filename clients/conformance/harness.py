"""Databases, drivers and waits for the tests."""

import base64
import json
import os
import queue
import signal
import sqlite3
import subprocess
import threading
import time
import uuid
from pathlib import Path
from urllib.parse import urlparse

import psycopg
import pymysql

CLIENTS = Path(__file__).resolve().parent.parent
DEADLINE_S = int(os.environ.get("DEADLINE_S", "120"))
# A wait's pause doubles, so that a long wait costs little processor time.
PAUSE_MIN_S = 0.01
PAUSE_MAX_S = 0.1
TEXT = "Zoë 日本語 🎉 ' \" \\ $1 ? %s :name"  # with the placeholders of all drivers
LARGE = 2**63 - 1
TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
TRACEPARENT = f"00-{TRACE_ID}-00f067aa0ba902b7-01"
ALL_BYTES = bytes(range(256))


def b64(data):
    return base64.b64encode(data).decode()


def unique():
    return "c" + uuid.uuid4().hex[:16]


def until(what, holds):
    deadline = time.monotonic() + DEADLINE_S
    pause_s = PAUSE_MIN_S

    while not (result := holds()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(pause_s)
        pause_s = min(pause_s * 2, PAUSE_MAX_S)
    return result


def event(**fields):
    return {"aggregate_type": "order", "aggregate_id": "1", "event_type": "raw", **fields}


def publish(**fields):
    return {"do": "publish", "event": event(**fields)}


def effect(detail):
    return {"do": "sql", "sql": f"INSERT INTO effect (event_id, detail) VALUES ('', '{detail}')"}


def postbox_command(folder, *arguments):
    env = {name: value for name, value in os.environ.items() if not name.startswith(("POSTBOX", "DATABASE_URL"))}
    return {"args": [os.environ["POSTBOX"], *arguments], "cwd": folder, "env": env}


def postbox(folder, *arguments):
    ended = subprocess.run(**postbox_command(folder, *arguments), capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def connect_mysql(database: str | None = None) -> pymysql.Connection:
    server = urlparse(os.environ["MYSQL_URL"])
    address = {"host": server.hostname, "port": server.port, "user": server.username, "database": database}
    return pymysql.connect(**address, autocommit=True, ssl_disabled=True)  # TLS costs 0.1 s for each connection


class Database:
    """A new database with the table `effect`, and postbox's parts under a name that needs quoting."""

    def __init__(self, kind, folder, *, template=None):
        self.kind = kind
        self.folder = folder
        self.name = unique()
        self.schema = {"postgres": 'Post"box 1', "mysql": f"{self.name}-Box", "sqlite": "shop"}[kind]

        self.url = self.create(template)
        self.connect()
        self.configure("")
        if not template:
            self.migrate()

    def migrate(self) -> None:
        key = {"postgres": "bigserial", "mysql": "bigint AUTO_INCREMENT", "sqlite": "integer"}[self.kind]
        self.sql(f"CREATE TABLE effect (id {key} PRIMARY KEY, event_id text, detail text)")

        parts = {"postgres": ["requests", "audit", "queue"], "mysql": ["queue"], "sqlite": []}[self.kind]
        postbox(self.folder, "migrate", "outbox", "inbox", *parts)

    def create(self, template: str | None) -> str:
        """Returns the new database's URL."""
        if self.kind == "postgres":
            with psycopg.connect(os.environ["POSTGRES_URL"] + "/postgres", autocommit=True) as admin:
                admin.execute(f"CREATE DATABASE {self.name} TEMPLATE {template or 'template1'}")
            return f"{os.environ['POSTGRES_URL']}/{self.name}"

        if self.kind == "mysql":
            with connect_mysql() as admin:
                admin.query(f"CREATE DATABASE {self.name} CHARACTER SET utf8mb4")
            return f"{os.environ['MYSQL_URL']}/{self.name}"

        return f"sqlite:{self.folder}/shop.db"

    def connect(self) -> None:
        if self.kind == "postgres":
            self.connection = psycopg.connect(self.url, autocommit=True)
        elif self.kind == "mysql":
            self.connection = connect_mysql(self.name)
        else:
            self.connection = sqlite3.connect(self.folder / "shop.db", isolation_level=None, timeout=DEADLINE_S)

    def configure(self, rest):
        source = f"[source]\nurl = '{self.url}'\nschema = '{self.schema}'\n"
        (self.folder / "postbox.toml").write_text(source + rest)

    def prefix(self):
        quoted = self.schema.replace('"', '""')
        return {"postgres": f'"{quoted}".', "mysql": f"`{self.schema}`.", "sqlite": f"{self.schema}_"}[self.kind]

    def sql(self, statement, *values):
        """`postbox.` stands for the schema, and `%s` for a value."""
        statement = statement.replace("postbox.", self.prefix())
        cursor = self.connection.cursor()
        if values:
            cursor.execute(statement.replace("%s", "?") if self.kind == "sqlite" else statement, values)
        else:
            cursor.execute(statement)
        return [tuple(row) for row in cursor.fetchall()] if cursor.description else []

    def insert(self, table, **row):
        self.sql(f"INSERT INTO {table} ({', '.join(row)}) VALUES ({', '.join(['%s'] * len(row))})", *row.values())

    def column(self, statement, *values):
        return [row[0] for row in self.sql(statement, *values)]

    def effects(self):
        return self.column("SELECT detail FROM effect ORDER BY id")

    def outbox(self):
        """The rows in their order. Ids and JSON payloads are text."""
        cast = "::text" if self.kind == "postgres" else ""
        names = ["aggregate_type", "aggregate_id", "event_type", "aggregate_seq", "schema_version", "content_type"]
        names += ["destination", "payload_binary", "available_at"]
        texts = ["event_id", "payload", "headers"]
        columns = ", ".join(names + [name + cast for name in texts])
        rows = self.sql(f"SELECT {columns} FROM postbox.outbox ORDER BY id")
        rows = [dict(zip(names + texts, row, strict=True)) for row in rows]
        return [{**row, "headers": json.loads(row["headers"])} for row in rows]

    def clear(self):
        for table in ["effect", "postbox.outbox"]:
            self.sql(f"DELETE FROM {table}")


class Driver:
    """A running conformance driver. An empty `schema` leaves the library's setting unset."""

    def __init__(self, library, adapter, database, *, pooler=False, schema=None, url=None, pool_size=10):
        url = f"{os.environ['POOLER_URL']}/{database.name}" if pooler else url or database.url
        env = {**os.environ, "SCHEMA": database.schema if schema is None else schema, "POOLER": "1" if pooler else ""}
        env["POOL_SIZE"] = str(pool_size)
        if not env["SCHEMA"]:
            del env["SCHEMA"]

        command = [CLIENTS / library / "tasks", "driver", adapter, url]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=env)
        self.log = ""
        self.lines = queue.Queue()
        threading.Thread(target=self.read, daemon=True).start()
        threading.Thread(target=self.read_log, daemon=True).start()

    def read_log(self):
        for line in self.process.stderr:
            self.log += line.decode(errors="replace")
            os.write(2, line)  # pytest shows it after a failure

    def logs(self, text):
        until(f"the log has {text}", lambda: text in self.log)

    def read(self):
        for line in self.process.stdout:
            self.lines.put(line)
        self.lines.put(None)

    def send(self, do, **fields):
        self.process.stdin.write(json.dumps({"do": do, **fields}, ensure_ascii=False).encode() + b"\n")
        self.process.stdin.flush()

    def ask(self, do, **fields):
        self.send(do, **fields)
        line = self.lines.get(timeout=DEADLINE_S)
        assert line is not None, "the driver has ended"
        return json.loads(line)

    def ok(self, do, **fields):
        reply = self.ask(do, **fields)
        assert "error" not in reply, reply
        return reply.get("ok")

    def run(self, *steps, **options):
        return self.ok("transaction", steps=steps, **options)

    def error(self, *steps):
        return self.ask("transaction", steps=steps).get("error")

    def wait(self):
        return self.process.wait(DEADLINE_S)

    def freeze(self):
        """Returns once all threads have stopped. On a busy machine, some go on for a while after the signal."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)

    def kill(self):
        self.process.kill()
        self.process.wait()
