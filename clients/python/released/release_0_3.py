"""A program written against the library's first release (commit 53b560c). Never edit this file.

If it stops passing, or mypy rejects it, a change has broken users' programs. clients/README.md describes its database.
"""

import asyncio
import base64
import hmac
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import asyncpg
import httpx
import psycopg
import pydantic
import sqlalchemy
from fastapi import FastAPI, Request
from sqlalchemy.orm import Session, sessionmaker

import postbox
import postbox.asyncpg
import postbox.psycopg
import postbox.sqlalchemy
from postbox.asgi import IdempotencyMiddleware, transaction
from postbox.testing import handle, handle_async, published, published_async

URL = os.environ["DATABASE_URL"]
EVENT_ID = "019a2b3c-4d5e-7f60-8a9b-0c1d2e3f4a5b"
LARGE = 2**53 + 1  # a float would round it
DEADLINE_SECONDS = 180  # long enough for a busy machine

outbox = postbox.Outbox(schema="postbox")


@dataclass
class OrderPlaced(postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: int
    total: int


class OrderPaid(
    pydantic.BaseModel,
    postbox.TypedEvent,
    event_type="order.paid",
    aggregate_type="order",
    aggregate_id="order",
    schema_version=2,
):
    order: int
    amount: Decimal


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, but got {actual!r}")


@contextmanager
def raises(kind: type[postbox.PostboxError]) -> Iterator[None]:
    try:
        yield
    except kind:
        return
    raise AssertionError(f"expected {kind.__name__}")


def record(tx: psycopg.Connection, note: str) -> None:
    tx.execute("INSERT INTO effects (note) VALUES (%s)", [note])


def publishing(tx: psycopg.Connection) -> None:
    seq = outbox.next_seq(tx, "order", 7)
    event = postbox.Event.of(OrderPlaced(7, LARGE), event_id=EVENT_ID, aggregate_seq=seq, headers={"tenant": "acme"})
    with postbox.correlate("req-7"):
        expect(outbox.publish(tx, event), EVENT_ID)

    batch = [
        postbox.Event("cart", 7, "cart.priced", json_text='{"total": 1.10}', schema_version=2, ordered=True),
        postbox.Event("cart", 7, "cart.drawn", binary=b"\x00\xff", content_type="image/png", delay=timedelta(hours=1)),
        postbox.Event("cart", 7, "cart.deleted", destination="carts", available_at=datetime(2200, 1, 1, tzinfo=UTC)),
    ]
    ids = outbox.publish_all(tx, batch)
    outbox.audit(tx, "order", 7, "placed", {"by": "ann"})

    placed, priced, drawn, deleted = published(tx)
    expect(placed.typed(OrderPlaced), OrderPlaced(7, LARGE))
    expect((placed.aggregate_type, placed.aggregate_id, placed.aggregate_seq), ("order", "7", 1))
    expect((placed.headers["tenant"], placed.headers["correlation_id"]), ("acme", "req-7"))
    expect([priced.event_id, drawn.event_id, deleted.event_id], ids)
    expect((priced.payload, priced.schema_version), (b'{"total": 1.10}', 2))
    expect((drawn.payload, drawn.content_type), (b"\x00\xff", "image/png"))
    expect(deleted.payload, None)
    expect(tx.execute("SELECT action FROM postbox.audit").fetchall(), [("placed",)])


def errors(tx: psycopg.Connection) -> None:
    numbered = postbox.Event.of(OrderPlaced(7, 10), aggregate_seq=1)

    with raises(postbox.NotInTransaction):
        outbox.publish(tx, numbered)
    with raises(postbox.SequenceConflict), tx.transaction():
        outbox.publish_all(tx, [numbered, numbered])
    with raises(postbox.InvalidEvent), tx.transaction():
        outbox.publish(tx, postbox.Event("cart", 7, "cart.priced", float("nan")))
    with raises(postbox.PayloadTooLarge), tx.transaction():
        outbox.publish(tx, postbox.Event("cart", 7, "cart.drawn", binary=bytes(1 << 20)))
    with raises(postbox.NotInstalled), tx.transaction():
        postbox.Outbox(schema="missing").publish(tx, numbered)
    with raises(postbox.InvalidId), tx.transaction():
        postbox.Inbox("hooks").once(tx, "")
    with raises(postbox.BadMessage):
        postbox.decode({}, b"{}")


def webhook_and_inbox(tx: psycopg.Connection) -> None:
    key = b"0123456789abcdef0123456789abcdef"
    secret = "whsec_" + base64.b64encode(key).decode()
    body = b'{"id": 7, "total": 10}'
    timestamp = str(int(time.time()))
    signature = hmac.digest(key, f"{EVENT_ID}.{timestamp}.".encode() + body, "sha256")
    headers = {
        "event-id": EVENT_ID,
        "event-type": "order.placed",
        "webhook-id": EVENT_ID,
        "webhook-timestamp": timestamp,
        "webhook-signature": "v1," + base64.b64encode(signature).decode(),
    }

    postbox.verify(secret, headers, body)
    with raises(postbox.BadSignature):
        postbox.verify([secret], headers, b"{}")

    event = postbox.decode(headers, body)
    expect(event.typed(OrderPlaced), OrderPlaced(7, 10))

    hooks = postbox.Inbox("hooks")
    ledger = postbox.Inbox("ledger")
    search = postbox.Inbox("search")
    expect([hooks.once(tx, id) for id in (event.event_id, EVENT_ID, "evt_1")], [True, False, True])
    expect([ledger.in_order(tx, "order", 7, seq, EVENT_ID) for seq in (1, 1, 3)], ["apply", "duplicate", "gap"])
    expect([search.newer(tx, "order", 7, seq) for seq in (5, 4)], [True, False])


def handler_test_with_sqlalchemy() -> None:
    engine = sqlalchemy.create_engine(URL.replace("postgres://", "postgresql+psycopg://"))
    sessions = sessionmaker(engine)
    worker = postbox.Worker(postbox.sqlalchemy.database(sessions), "billing")

    @worker.on(OrderPlaced)
    def pay(session: Session, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
        outbox.publish(session, OrderPaid(order=order.id, amount=Decimal("1.10")))

    with sessions() as session:
        session.begin()  # closing the session rolls back
        handle(worker, session, OrderPlaced(7, 10))

        [paid] = published(session)
        expect((paid.schema_version, paid.json()), (2, {"order": 7, "amount": "1.10"}))
        expect(paid.typed(OrderPaid).amount, Decimal("1.10"))

    engine.dispose()


async def handler_test_with_asyncpg() -> None:
    async with asyncpg.create_pool(URL, min_size=1) as pool, pool.acquire() as connection:
        worker = postbox.AsyncWorker(postbox.asyncpg.async_database(pool.acquire), "billing", listen=False)

        @worker.on(OrderPlaced)
        async def pay(tx: postbox.AsyncTransaction, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
            if await postbox.AsyncInbox("payments").once(tx, f"order-{order.id}"):
                await postbox.AsyncOutbox().publish(tx, OrderPaid(order=order.id, amount=Decimal(order.total)))

        test = connection.transaction()
        await test.start()
        await handle_async(worker, connection, OrderPlaced(7, 10))
        await handle_async(worker, connection, OrderPlaced(7, 10))

        expect([event.event_type for event in await published_async(connection)], ["order.paid"])
        await test.rollback()


async def idempotent_request() -> None:
    """Places order 1."""
    database = postbox.psycopg.async_database(URL)
    app = FastAPI()
    app.add_middleware(
        IdempotencyMiddleware,
        database=database,
        routes={"POST /orders/{id}": "order.place"},
        tenant=lambda scope: "acme",
        patience=timedelta(seconds=5),
    )

    @app.post("/orders/{id}", status_code=201)
    async def place(id: int, request: Request) -> str:
        return await postbox.AsyncOutbox().publish(transaction(request, database), OrderPlaced(id, 10))

    key = {"Idempotency-Key": "k1"}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1") as client:
        first = await client.post("/orders/1", headers=key)
        retry = await client.post("/orders/1", headers=key)
        other = await client.post("/orders/2", headers=key)
        keyless = await client.post("/orders/1")

    expect([response.status_code for response in (first, retry, other, keyless)], [201, 201, 422, 400])
    expect((retry.text, retry.headers["Idempotency-Replayed"]), (first.text, "true"))


def worker_with_retries(connection: psycopg.Connection) -> None:
    """Applies the events of order 1. The first fails once, and the second is deferred once."""
    with postbox.correlate("req-1"), connection.transaction():
        outbox.publish(connection, postbox.Event("order", 1, "order.reminded", {"by": "mail"}))
        outbox.publish(connection, postbox.Event("order", 1, "order.archived"))

    database: postbox.Database[psycopg.Connection] = postbox.psycopg.database(URL)
    worker = postbox.Worker(database, "billing", concurrency=2, batch=1, poll_interval=timedelta(milliseconds=50))
    deferred = threading.Event()

    @worker.on(OrderPlaced)
    def bill(tx: psycopg.Connection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
        record(tx, f"billed {order.total}, attempts {event.attempts}")
        if event.attempts == 0:
            raise ValueError("the first attempt fails on purpose")

    @worker.on("order.reminded", schema_version=1)
    def remind(tx: psycopg.Connection, event: postbox.ReceivedEvent) -> None:
        record(tx, f"reminded for {postbox.correlation_id()}, attempts {event.attempts}")
        if not deferred.is_set():
            deferred.set()
            raise postbox.TryLater(timedelta(milliseconds=10), "the mail server is down")

    @worker.fallback
    def skip(tx: psycopg.Connection, event: postbox.ReceivedEvent) -> None:
        record(tx, f"skipped {event.event_type}")
        worker.stop()

    deadline = threading.Timer(DEADLINE_SECONDS, worker.stop)
    deadline.daemon = True
    deadline.start()
    worker.run(signals=True)

    notes = [note for (note,) in connection.execute("SELECT note FROM effects ORDER BY id")]
    expect(notes, ["billed 10, attempts 1", "reminded for req-1, attempts 0", "skipped order.archived"])


def main() -> None:
    with psycopg.connect(URL, autocommit=True) as connection:
        with connection.transaction():
            connection.execute(postbox.schema_sql("postgres", "requests"))
            connection.execute(postbox.schema_sql("postgres", "audit"))

        with connection.transaction(force_rollback=True):
            publishing(connection)
            webhook_and_inbox(connection)

        errors(connection)
        handler_test_with_sqlalchemy()
        asyncio.run(handler_test_with_asyncpg())
        asyncio.run(idempotent_request())
        worker_with_retries(connection)


main()
