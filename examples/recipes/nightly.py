import os
from datetime import UTC, datetime, timedelta
from uuid import NAMESPACE_URL, uuid5

import postbox.psycopg
import psycopg

database = postbox.psycopg.database(os.environ["DATABASE_URL"])
consumer = postbox.Consumer(database, "reports")
outbox = postbox.Outbox()


def publish_last_night(tx: psycopg.Connection, now: datetime) -> None:
    """The job is due at 03:00 UTC. Each replica may call this as often as it likes."""
    night = (now.astimezone(UTC) - timedelta(hours=3)).date().isoformat()
    event_id = uuid5(NAMESPACE_URL, f"job:report:{night}")

    outbox.publish(tx, postbox.Event("report", night, "report.due", {}, event_id=event_id))


@consumer.on("report.due")
def write_report(tx: psycopg.Connection, event: postbox.ReceivedEvent) -> None:
    tx.execute("INSERT INTO reports (night, orders) SELECT %s, count(*) FROM orders", [event.aggregate_id])


if __name__ == "__main__":
    consumer.run()
