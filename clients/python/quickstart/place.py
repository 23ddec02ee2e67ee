import os
import sys

import psycopg

import postbox
from events import OrderPlaced

order = OrderPlaced(id=int(sys.argv[1]), total=int(sys.argv[2]))
with psycopg.connect(os.environ["DATABASE_URL"]) as tx, tx.transaction():
    tx.execute("INSERT INTO orders (id, total) VALUES (%s, %s)", [order.id, order.total])
    postbox.Outbox().publish(tx, order)
