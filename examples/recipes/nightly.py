import os

import postbox.psycopg
import psycopg

database = postbox.psycopg.database(os.environ["DATABASE_URL"])
consumer = postbox.Consumer(database, "reports")
outbox = postbox.Outbox()


@consumer.on("report.due")
def write_report(tx: psycopg.Connection, event: postbox.ReceivedEvent) -> None:
    tx.execute("INSERT INTO reports (night, orders) SELECT %s, count(*) FROM orders", [event.headers["due_at"]])


if __name__ == "__main__":
    with psycopg.connect(os.environ["DATABASE_URL"]) as connection, connection.transaction():
        outbox.store_schedule(connection, postbox.Schedule("report", "0 3 * * *", "report.due", zone="Europe/Berlin"))

    consumer.run()
