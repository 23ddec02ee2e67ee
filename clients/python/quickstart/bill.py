import os

import psycopg

import postbox.psycopg
from events import OrderPlaced

database = postbox.psycopg.database(os.environ["DATABASE_URL"])
consumer = postbox.Consumer(database, "billing")


@consumer.on(OrderPlaced)
def bill(tx: psycopg.Connection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
    tx.execute("INSERT INTO invoices (order_id, total) VALUES (%s, %s)", [order.id, order.total])


consumer.run()
