"""Other job queues for Python, as contenders of `tasks bench-worker`. They have a virtual environment of their own.

Each peer fills its own queue, may hold 200 jobs at once, and runs on uvloop. Its handlers share eight connections, and
insert in transactions of their own. The peer has further connections for its queue.
"""

import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import batched
from typing import Any

import asyncpg
import pgqueuer
import procrastinate
import uvloop

from measure import CONNECTIONS, INSERT_NUMBERED, Round, asyncpg_pool, main

JOBS_HELD_MAX = 200
# Keeps a statement small enough, even with large payloads.
JOBS_PER_INSERT = 100
# Holds the running peer's tables.
SCHEMA = "peer"


def portions(measured: Round) -> Iterator[int]:
    """The number of jobs for each statement that fills a queue."""
    return map(len, batched(range(measured.events), JOBS_PER_INSERT, strict=False))


@asynccontextmanager
async def own_schema(url: str) -> AsyncIterator[Any]:
    """Yields a connection whose search path is a new schema, and drops that schema afterwards."""
    connection = await asyncpg.connect(url, server_settings={"search_path": SCHEMA})
    await connection.execute(f"CREATE SCHEMA {SCHEMA}")
    try:
        yield connection
    finally:
        await connection.execute(f"DROP SCHEMA {SCHEMA} CASCADE")
        await connection.close()


async def insert(measured: Round, pool: Any, job_id: object) -> None:
    """All peers' handlers use asyncpg, which is the fastest driver."""
    async with pool.acquire() as tx, tx.transaction():
        await tx.execute(INSERT_NUMBERED, str(job_id))
        measured.note_writes()


async def run_pgqueuer(measured: Round) -> None:
    async with own_schema(measured.url) as connection, asyncpg_pool(measured.url, CONNECTIONS) as pool:
        queries = pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection))
        await queries.install()

        for size in portions(measured):
            await queries.enqueue(["order"] * size, [measured.new_payload() for _ in range(size)], [0] * size)
        await connection.execute("ANALYZE")

        manager = pgqueuer.QueueManager(queries)

        @manager.entrypoint("order")
        async def bill(job: pgqueuer.Job) -> None:
            measured.note_call()
            json.loads(job.payload or b"")
            await insert(measured, pool, job.id)

        measured.stop = manager.shutdown.set
        await manager.run(batch_size=JOBS_HELD_MAX // 2, max_concurrent_tasks=JOBS_HELD_MAX)


async def run_procrastinate(measured: Round) -> None:
    options = {"options": f"-c search_path={SCHEMA}"}
    connector = procrastinate.PsycopgConnector(conninfo=measured.url, max_size=CONNECTIONS, kwargs=options)
    app = procrastinate.App(connector=connector)

    # Procrastinate has parsed the payload.
    @app.task(name="order", pass_context=True)
    async def bill(context: procrastinate.JobContext, text: str) -> None:
        measured.note_call()
        await insert(measured, pool, context.job.id)

    async with own_schema(measured.url), app.open_async(), asyncpg_pool(measured.url, CONNECTIONS) as pool:
        await app.schema_manager.apply_schema_async()
        for size in portions(measured):
            await bill.batch_defer_async(*(measured.new_document() for _ in range(size)))
        await pool.execute("ANALYZE")

        await app.run_worker_async(concurrency=JOBS_HELD_MAX, wait=False, delete_jobs="successful")


main({"pgqueuer": run_pgqueuer, "procrastinate": run_procrastinate}, uvloop.run)
