"""Compares the rate of `Outbox.publish` with that of the same call in plain SQL, one event per transaction."""

import json
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

import psycopg

import postbox

# Many short rounds, so that a change in the machine's load affects both sides alike.
ROUNDS = 60
TRANSACTIONS = 200


@dataclass
class OrderPlaced(postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: int
    total: int


outbox = postbox.Outbox()


def library(tx: psycopg.Connection, number: int) -> None:
    outbox.publish(tx, OrderPlaced(number, 10))


def sql(tx: psycopg.Connection, number: int) -> None:
    values = ["order", str(number), "order.placed", json.dumps({"id": number, "total": 10})]
    tx.execute("SELECT postbox.publish(%s, %s, %s, %s)", values).fetchone()


def rate(connection: psycopg.Connection, publish: Callable[[psycopg.Connection, int], None]) -> float:
    start = time.perf_counter()
    for number in range(TRANSACTIONS):
        with connection.transaction():
            publish(connection, number)
    return TRANSACTIONS / (time.perf_counter() - start)


with psycopg.connect(sys.argv[1], autocommit=True) as connection:
    rates: dict[str, list[float]] = {"library": [], "sql": []}
    for turn in range(ROUNDS):
        for publish in [library, sql] if turn % 2 else [sql, library]:
            rates[publish.__name__].append(rate(connection, publish))
    print(json.dumps({name: round(statistics.median(found)) for name, found in rates.items()}))
