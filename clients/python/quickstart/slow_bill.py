import os
import time

import psycopg

import postbox.psycopg
from events import OrderPlaced

consumer = postbox.Consumer(postbox.psycopg.database(os.environ["DATABASE_URL"]), "billing")


@consumer.on(OrderPlaced)
def bill(tx: psycopg.Connection, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
    tx.execute("INSERT INTO invoices (order_id, total) VALUES (%s, %s)", [order.id, order.total])
    print(f"billing order {order.id} in process {os.getpid()}")
    time.sleep(15)  # leaves you time to kill it


consumer.run()
