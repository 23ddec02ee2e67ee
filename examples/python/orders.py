"""An order service: POST /orders places an order, and a worker totals what each customer has spent.

If you kill and restart it at any moment, no order is lost, and none is placed or billed twice.
"""

import asyncio
import os
from dataclasses import dataclass

import postbox.psycopg
import uvicorn
from fastapi import FastAPI, Request
from postbox.asgi import IdempotencyMiddleware, transaction
from psycopg import AsyncConnection
from psycopg_pool import AsyncConnectionPool
from pydantic import BaseModel, Field

TABLES = """
CREATE TABLE IF NOT EXISTS orders (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer varchar(200) NOT NULL, total bigint NOT NULL);
CREATE TABLE IF NOT EXISTS spent (customer varchar(200) PRIMARY KEY, total numeric NOT NULL);
"""

pool = AsyncConnectionPool(os.environ.get("DATABASE_URL", "postgres://localhost/shop"), max_size=10, open=False)
database = postbox.psycopg.async_database(pool.connection)
outbox = postbox.AsyncOutbox()
worker = postbox.AsyncWorker(database, "billing")
app = FastAPI()
app.add_middleware(IdempotencyMiddleware, database=database, routes={"POST /orders": "order.place"})


class NewOrder(BaseModel, strict=True):
    customer: str = Field(pattern=r"^[^\x00]{1,200}$")  # what the columns can store
    total: int = Field(gt=0, lt=2**63)


@dataclass
class OrderPlaced(postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: int
    customer: str
    total: int


@app.post("/orders", status_code=201)
async def place(order: NewOrder, request: Request) -> dict[str, str]:
    tx = transaction(request, database)  # commits together with the stored response
    insert = "INSERT INTO orders (customer, total) VALUES (%s, %s) RETURNING id"
    [(order_id,)] = await (await tx.execute(insert, [order.customer, order.total])).fetchall()
    await outbox.publish(tx, OrderPlaced(order_id, order.customer, order.total))
    await outbox.audit(tx, "order", order_id, "placed", order.model_dump())
    return {"order": str(order_id)}


@worker.on(OrderPlaced)
async def bill(tx: AsyncConnection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
    """Commits together with the record that its event is applied."""
    add = "INSERT INTO spent VALUES (%s, %s) ON CONFLICT (customer) DO UPDATE SET total = spent.total + excluded.total"
    await tx.execute(add, [order.customer, order.total])


@worker.fallback
async def ignore_other_types(tx: AsyncConnection, event: postbox.ReceivedEvent) -> None:
    """Without a fallback, they would fail and become dead."""


async def main() -> None:
    async with pool, asyncio.TaskGroup() as tasks:
        async with pool.connection() as connection:
            await connection.execute(TABLES)
        tasks.create_task(worker.run())
        await uvicorn.Server(uvicorn.Config(app, port=int(os.environ.get("PORT", "8080")))).serve()


if __name__ == "__main__":
    asyncio.run(main())
