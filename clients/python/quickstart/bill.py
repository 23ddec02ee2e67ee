import os
from datetime import timedelta

import psycopg

import postbox.psycopg
from events import OrderPlaced

database = postbox.psycopg.database(os.environ["DATABASE_URL"])
worker = postbox.Worker(
    database,
    "billing",
    strict=True,
    declare=True,
    timeout=timedelta(seconds=60),
    shutdown_timeout=timedelta(seconds=20),
)


@worker.on(OrderPlaced)
def bill(tx: psycopg.Connection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
    tx.execute("INSERT INTO invoices (order_id, total) VALUES (%s, %s)", [order.id, order.total])


worker.run(signals=True)
