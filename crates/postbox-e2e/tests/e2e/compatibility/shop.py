"""A replica of a service. It changes orders until the table `stop` has a row, and bills each change once."""

import os
import random
import sys
import threading
import time
from urllib.parse import urlparse

import postbox.psycopg
import postbox.pymysql
import psycopg
import pymysql

MAX_UNBILLED = 200

replica, schema, orders = sys.argv[1], sys.argv[2], int(sys.argv[3])
url = urlparse(os.environ["DATABASE_URL"])


def connect():
    if url.scheme == "mysql":
        return pymysql.connect(host=url.hostname, port=url.port, user=url.username, database=url.path[1:])
    return psycopg.connect(url.geturl())


def change_orders():
    outbox = postbox.Outbox(schema=schema)
    chosen = random.Random(replica)

    with connect() as tx, tx.cursor() as cursor:
        while True:
            cursor.execute("SELECT 1 FROM stop")
            if cursor.fetchall():
                return

            # On a busy machine, the writers would outrun the consumers for as long as the test lasts.
            cursor.execute("SELECT (SELECT sum(version) FROM orders) - (SELECT count(*) FROM invoices)")
            [(unbilled,)] = cursor.fetchall()

            if unbilled <= MAX_UNBILLED:
                order = chosen.randrange(orders)
                cursor.execute("UPDATE orders SET version = version + 1 WHERE id = %s", [order])
                cursor.execute("SELECT version FROM orders WHERE id = %s", [order])
                [(version,)] = cursor.fetchall()

                outbox.publish(tx, postbox.Event("order", order, "order.changed", {"version": version}))

            tx.commit()
            time.sleep(0.01)


database = postbox.pymysql.database(connect) if url.scheme == "mysql" else postbox.psycopg.database(url.geturl())
consumer = postbox.Consumer(database, "billing", schema=schema)


@consumer.on("order.changed", schema_version=1)
def bill(tx, event):
    with tx.cursor() as cursor:
        row = [int(event.aggregate_id), event.json()["version"], replica]
        cursor.execute("INSERT INTO invoices (order_id, version, replica) VALUES (%s, %s, %s)", row)


threading.Thread(target=change_orders, daemon=True).start()
consumer.run()
