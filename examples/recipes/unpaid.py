import os
from datetime import timedelta

import postbox.psycopg
import psycopg

database = postbox.psycopg.database(os.environ["DATABASE_URL"])
consumer = postbox.Consumer(database, "timeouts")
outbox = postbox.Outbox()


def place(tx: psycopg.Connection, order: str, time_to_pay: timedelta = timedelta(minutes=30)) -> None:
    tx.execute("INSERT INTO orders (id, state) VALUES (%s, 'unpaid')", [order])
    outbox.publish(tx, postbox.Event("order", order, "order.payment_due", {}, delay=time_to_pay))


def pay(tx: psycopg.Connection, order: str) -> bool:
    """Returns false if it is too late."""
    return settle(tx, order, "paid")


@consumer.on("order.payment_due")
def cancel_if_unpaid(tx: psycopg.Connection, event: postbox.ReceivedEvent) -> None:
    settle(tx, event.aggregate_id, "cancelled")


def settle(tx: psycopg.Connection, order: str, state: str) -> bool:
    changed = tx.execute("UPDATE orders SET state = %s WHERE id = %s AND state = 'unpaid'", [state, order])
    if changed.rowcount == 0:
        return False

    outbox.publish(tx, postbox.Event("order", order, f"order.{state}", {}))
    return True


if __name__ == "__main__":
    consumer.run()
