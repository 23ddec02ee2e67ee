import os
from dataclasses import dataclass
from uuid import UUID, uuid4

import postbox.psycopg
import psycopg

url = os.environ["DATABASE_URL"]
consumer = postbox.Consumer(postbox.psycopg.database(url), "billing")


@dataclass
class OrderPlaced(postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: UUID
    total: int


@consumer.on(OrderPlaced)  # one invoice for each order, whatever crashes
def bill(tx: psycopg.Connection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
    print("billing order", order.id)
    tx.execute("INSERT INTO invoices VALUES (%s, %s)", [order.id, order.total])


with psycopg.connect(url) as tx, tx.transaction():  # the order and its event commit together
    tx.execute("CREATE TABLE IF NOT EXISTS orders (id uuid, total int)")
    tx.execute("CREATE TABLE IF NOT EXISTS invoices (order_id uuid, total int)")

    order = OrderPlaced(uuid4(), 10)
    tx.execute("INSERT INTO orders VALUES (%s, %s)", [order.id, order.total])
    postbox.Outbox().publish(tx, order)

consumer.run()
