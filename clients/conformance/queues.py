"""A consumer's queue, its events and its workers."""

import functools
import json
import re
import subprocess
import uuid
from collections.abc import Sequence
from typing import Any

from harness import postbox, postbox_command, unique, until


def write(name, detail):
    """A statement with an effect that `Queue.written` finds."""
    return f"INSERT INTO effect (event_id, detail) VALUES ('{name}', '{detail}')"


class Queue:
    """The consumer `billing` in a new database. Events reach it from that database's outbox."""

    def __init__(self, db, start):
        self.db = db
        self.start = start
        self.consumer = "billing"
        self.relay = None
        self.sent = 0
        self.added = 0

    def register(self, attempts_max=3, lease_ms=3_600_000, **policy):
        """Creates the consumer without a relay, for `add`."""
        policy |= {"attempts_max": attempts_max, "lease_ms": lease_ms, "backoff_ms": 1, "backoff_max_ms": 10}
        self.db.insert("postbox.queue_receiver", consumer=self.consumer)
        self.db.insert("postbox.queue_consumer", consumer=self.consumer, dead_blocks=True, **policy)

    def add(self, name, *script, followed_by: Sequence[list[str]] = (), **columns: object):
        """Puts the first event of the aggregate `name` straight into the queue, and returns its id.

        `followed_by` has the scripts of the aggregate's further events. `columns` are set in each event's row.
        """
        scripts = [script, *followed_by]
        event_ids = [uuid.uuid4() for _ in scripts]
        stored_ids = [event_id if self.db.kind == "postgres" else event_id.bytes for event_id in event_ids]
        [now] = self.db.column("SELECT now()" if self.db.kind == "postgres" else "SELECT utc_timestamp(6)")

        lane = {"consumer": self.consumer, "lane": stored_ids[0]}
        row = {"state": "new", "is_raw": False, "received_at": now}
        row |= {"topic": "order", "aggregate_type": "order", "aggregate_id": name, "event_type": "script"}
        row |= {"schema_version": 1, "content_type": "application/json", "headers": "{}", **columns}

        head = self.added + 1
        for stored_id, commands in zip(stored_ids, scripts, strict=True):
            self.added += 1
            values = {"payload": json.dumps(commands).encode(), **row}
            self.db.insert("postbox.queue", **lane, **values, id=self.added, event_id=stored_id)

        self.db.insert("postbox.queue_lane", **lane, head=head, due_at=now)
        return str(event_ids[0])

    def written(self, name):
        return "".join(self.db.column("SELECT detail FROM effect WHERE event_id = %s ORDER BY detail", name))

    def errors(self):
        return dict(self.db.sql("SELECT aggregate_id, error FROM postbox.queue_event WHERE state <> 'applied'"))

    def settled(self):
        """Waits until each event is applied or dead, and returns the attempts of the dead ones."""
        until("each event is applied or dead", lambda: all(state == "dead" for _, state, _ in self.left()))
        return {name: attempts for name, _, attempts in self.left()}

    def open(self, attempts_max=2, lease="1h"):
        retry = f"{{ base = '1ms', pause_max = '10ms', attempts_max = {attempts_max} }}"
        consumer = f"from = 'queue'\nlease = '{lease}'\nretry = {retry}"
        source = "poll_interval = '100ms'"  # PostgreSQL's default costs a fifth of a core in a debug build
        self.db.configure(f"{source}\n[stream.main]\nsink = 'queue'\n[receive.billing]\n{consumer}\n")
        postbox(self.db.folder, "migrate")
        self.relay = subprocess.Popen(**postbox_command(self.db.folder, "relay"))

    def send(self, aggregate_id, payload="0", *, headers=None, **columns):
        row = {"event_id": str(uuid.uuid4()), "aggregate_type": "order", "event_type": "raw", **columns}
        row |= {"aggregate_id": aggregate_id, "payload": payload, "headers": json.dumps(headers or {})}
        self.db.insert("postbox.outbox", **row)
        self.sent += 1
        return row["event_id"]

    def worker(self, concurrency=1, batch=1, *, pooler=False, url=None, pool_size=10, **settings):
        """Starts once the queue holds everything sent so far."""
        driver = self.start(self.db, pooler=pooler, url=url, pool_size=pool_size)
        received = "SELECT received FROM postbox.queue_receiver"
        until("the events are received", lambda: self.db.column(received) >= [self.sent])
        driver.ok("work", consumer=self.consumer, concurrency=concurrency, batch=batch, **settings)
        return driver

    def run_until_empty(self, **settings: object) -> dict[str, Any]:
        """Runs a worker in a new process, and returns the driver's answer."""
        driver = self.start(self.db)
        return driver.ask("work", consumer=self.consumer, concurrency=1, batch=1, until_empty=True, **settings)

    def applied(self, count):
        """Waits for this many effects of the handler of `raw`."""
        until(f"{count} events are applied", lambda: len(self.db.effects()) >= count)
        return [json.loads(detail) for detail in self.db.effects()]

    def left(self):
        """The events that are not applied, as (aggregate id, state, attempts)."""
        columns = "aggregate_id, state, attempts"
        return sorted(self.db.sql(f"SELECT {columns} FROM postbox.queue_event WHERE state <> 'applied'"))

    def login(self, connections_max=100):
        """Creates a user without special privileges, and returns its URL.

        On PostgreSQL, all such users of one database act as the same default role.
        """
        user = unique()
        if self.db.kind == "mysql":
            self.db.sql(f"CREATE USER {user} WITH MAX_USER_CONNECTIONS {connections_max}")
            self.db.sql(f"GRANT ALL ON {self.db.name}.* TO {user}")
            self.db.sql(f"GRANT EXECUTE ON postbox.* TO {user}")
        else:
            self.db.sql(f"CREATE ROLE {user} LOGIN CONNECTION LIMIT {connections_max} IN ROLE {self.role}")
            self.db.sql(f"ALTER ROLE {user} SET role = {self.role}")

        return re.sub("//[^@]+@", f"//{user}@", self.db.url)

    @functools.cached_property
    def role(self):
        """A role on PostgreSQL that may read and write all tables."""
        role = unique()
        self.db.sql(f"CREATE ROLE {role} IN ROLE pg_read_all_data, pg_write_all_data")
        self.db.sql(f"GRANT EXECUTE ON ALL ROUTINES IN SCHEMA {self.db.prefix().removesuffix('.')} TO {role}")
        return role

    def has_session(self, session):
        sessions = {"postgres": "pid FROM pg_stat_activity", "mysql": "id FROM information_schema.processlist"}
        return session in self.db.column(f"SELECT {sessions[self.db.kind]}")

    def count_polls(self):
        """Makes PostgreSQL count the workers' calls, for `polls`."""
        self.db.sql("CREATE SEQUENCE polls")
        [source] = self.db.column("SELECT pg_get_functiondef('postbox.queue_serve'::regproc)")
        self.db.sql(source.replace("\nBEGIN\n", "\nBEGIN\n  PERFORM nextval('public.polls');\n", 1))

    def polls(self):
        return self.db.column("SELECT last_value FROM polls")[0]

    def gate(self):
        """Returns a statement that waits until `release` is called."""
        if self.db.kind == "postgres":
            self.db.sql("SELECT pg_advisory_lock(1)")
            return "DO 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); END'"
        self.db.sql(f"DO get_lock('{self.db.name}', 0)")
        return f"DO get_lock('{self.db.name}', 600), release_lock('{self.db.name}')"

    def held(self):
        """Waits until a handler is at the gate, and returns its session."""
        sessions = {
            "postgres": "SELECT pid FROM pg_stat_activity WHERE datname = %s AND wait_event = 'advisory'",
            "mysql": "SELECT id FROM information_schema.processlist WHERE db = %s AND state = 'User lock'",
        }[self.db.kind]
        return until("a handler waits", lambda: self.db.column(sessions, self.db.name))[0]

    def release(self):
        self.db.sql(
            "SELECT pg_advisory_unlock(1)" if self.db.kind == "postgres" else f"DO release_lock('{self.db.name}')"
        )
