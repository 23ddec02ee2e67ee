"""The context of a handler, and the ends of a worker, in the cases that only Python has."""

import asyncio
import os
import sys
from contextvars import ContextVar
from typing import Any

import asyncpg
import psycopg
import pytest
from django.db import transaction

import postbox.asyncpg
import postbox.django
from conftest import Queue, counts, until
from postbox import ReceivedEvent
from postbox.psycopg import async_database, database

urlpatterns = []
tenant: ContextVar[str] = ContextVar("tenant", default="none")

# The commit of an effect waits for a lock, as it would for a standby.
SLOW_COMMIT = """
    CREATE TEMPORARY TABLE slow (id int);

    CREATE FUNCTION pg_temp.wait() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
      PERFORM pg_advisory_xact_lock(1);
      RETURN NULL;
    END $$;

    CREATE CONSTRAINT TRIGGER wait AFTER INSERT ON slow INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION pg_temp.wait();

    INSERT INTO slow VALUES (1)"""
WAITING = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'"


def test_a_handler_without_a_transaction_starts_clean_and_may_exit(queue: Queue, url: str) -> None:
    seen = []

    def handler(event: ReceivedEvent) -> None:
        seen.append(tenant.get())
        tenant.set("acme")
        sys.exit(3)

    queue.drain(database(url), handler, events=3, without_transaction=True)
    assert (seen, queue.is_dead()[0].startswith("SystemExit: 3")) == (["none"] * 3, True)


def test_each_async_handler_has_its_own_task_and_a_session_that_the_pool_has_reset(queue: Queue, url: str) -> None:
    tasks = set()
    tenants = []

    async def handler(tx: Any, event: ReceivedEvent) -> None:
        tasks.add(asyncio.current_task())
        tenants.append(await tx.fetchval("SELECT coalesce(current_setting('app.tenant', true), '')"))
        await tx.execute("SET app.tenant = 'acme'")

    async def main() -> None:
        async with asyncpg.create_pool(url, min_size=2, max_size=2) as pool:
            await queue.drain(postbox.asyncpg.async_database(pool.acquire), handler, events=50)

    asyncio.run(main())
    assert (len(tasks), tenants) == (50, [""] * 50)


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_child_that_returns_from_the_handler_commits_nothing(queue: Queue, url: str) -> None:
    exit_codes = []

    def handler(tx: Any, event: ReceivedEvent) -> None:
        tx.execute("INSERT INTO effect VALUES (1)")
        if child := os.fork():
            exit_codes.append(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            raise RuntimeError("it failed")

    queue.drain(database(url), handler)
    assert (exit_codes, counts(queue.db)) == ([0], (0, 0))


@pytest.mark.usefixtures("django_site")
def test_a_callback_has_the_context_of_its_own_event(queue: Queue) -> None:
    seen = []

    def handler(tx: object, event: ReceivedEvent) -> None:
        tenant.set(event.event_id)
        transaction.on_commit(lambda: seen.append(tenant.get() == event.event_id))

    queue.drain(postbox.django.database(), handler, events=3, batch=3)
    assert seen == [True] * 3


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_the_end_of_the_event_loop_sends_no_cancel_request_to_a_commit(
    driver: str, queue: Queue, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []

    async def record(*arguments: object, **options: object) -> None:
        requests.append(arguments)

    async def handler(tx: Any, event: ReceivedEvent) -> None:
        await tx.execute(SLOW_COMMIT)

    async def main() -> None:
        source = async_database(url)
        if driver == "asyncpg":
            source = postbox.asyncpg.async_database((await asyncpg.create_pool(url, min_size=1)).acquire)

        worker = asyncio.create_task(queue.drain(source, handler))
        await asyncio.to_thread(until, lambda: queue.db.execute(WAITING).fetchone() or worker.done())

    monkeypatch.setattr(psycopg.AsyncConnection, "_try_cancel", record, raising=False)
    monkeypatch.setattr(asyncpg.connect_utils, "_cancel", record)

    queue.db.execute("SELECT pg_advisory_lock(1)")
    asyncio.run(main())
    assert (requests, counts(queue.db)) == ([], (0, 0))
