"""On MySQL, the library itself keeps a repeat's handler from publishing."""

import os
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, create_engine, event, make_url
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import postbox.sqlalchemy
from conftest import mysql_schema
from postbox import Consumer, Event, InvalidEvent, Outbox, ReceivedEvent, RetryPolicy

ENQUEUE = """
    INSERT INTO queue (consumer, lane, id, event_id, state, is_raw, received_at, topic, aggregate_type, aggregate_id,
      event_type, schema_version, content_type, headers, is_repeat)
    VALUES ('billing', repeat('a', 16), %s, %s, 'new', false, now(), 'order', 'order', '1',
      'placed', 1, '', '{}', %s)"""
OPEN_LANE = """
    INSERT INTO queue_lane (consumer, lane, head, due_at)
    VALUES ('billing', repeat('a', 16), 1, '2000-01-01')"""


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoice"
    id: Mapped[int] = mapped_column(primary_key=True)


@dataclass
class Shop:
    engine: Engine
    schema: str

    def publish(self, tx: Any, name: object) -> str:
        return Outbox(schema=self.schema).publish(tx, Event("invoice", str(name), "billed"))

    def apply(self, source: Any, handler: Callable[[Any, ReceivedEvent], Any], repeats: list[bool]) -> list[str]:
        """Applies the events in one batch, and returns the aggregate ids in the outbox."""
        with self.engine.begin() as tx:
            tx.exec_driver_sql("CALL subscribe('billing')")
            for number, is_repeat in enumerate(repeats, start=1):
                tx.exec_driver_sql(ENQUEUE, (number, uuid.UUID(int=number).bytes, is_repeat))
            tx.exec_driver_sql(OPEN_LANE)

        database = postbox.sqlalchemy.database(source)
        consumer = Consumer(database, "billing", schema=self.schema, batch=10, retry=RetryPolicy(attempts_max=1))
        consumer.on("placed")(handler)
        consumer.run(until_empty=True)

        with self.engine.begin() as tx:
            return list(tx.exec_driver_sql("SELECT aggregate_id FROM outbox ORDER BY id").scalars())


@pytest.fixture
def shop() -> Iterator[Shop]:
    with mysql_schema(postbox.setup_sql("mysql")) as (_, schema, _):
        engine = create_engine(make_url(os.environ["TEST_MYSQL_URL"]).set(drivername="mysql+pymysql", database=schema))
        Base.metadata.create_all(engine)

        yield Shop(engine, schema)
        engine.dispose()


def test_a_flush_hook_publishes_only_for_the_first_deliveries_of_a_batch(shop: Shop) -> None:
    sessions = sessionmaker(shop.engine)

    @event.listens_for(sessions, "after_flush")
    def announce(session: Session, _context: object) -> None:
        for invoice in session.new:
            shop.publish(session, invoice.id)

    def bill(session: Session, event: ReceivedEvent) -> None:
        session.add(Invoice(id=uuid.UUID(event.event_id).int))

    assert shop.apply(sessions, bill, repeats=[False, True, False, True]) == ["1", "3"]


def test_a_repeat_validates_but_stores_nothing_from_any_thread_or_block(shop: Shop) -> None:
    event_ids = []

    def bill(tx: Connection, event: ReceivedEvent) -> None:
        with pytest.raises(InvalidEvent):
            shop.publish(tx, "x" * 1001)

        with ThreadPoolExecutor() as threads:
            event_ids.append(threads.submit(shop.publish, tx, "thread").result())
        with postbox.outside_transaction():
            event_ids.append(shop.publish(tx, "block"))

    assert shop.apply(shop.engine, bill, repeats=[True]) == []
    assert len(set(event_ids)) == 2


def test_a_connection_that_a_repeat_has_returned_to_its_pool_publishes(shop: Shop) -> None:
    def bill(tx: Connection, event: ReceivedEvent) -> None:
        driver = tx.connection.driver_connection
        tx.close()

        with postbox.outside_transaction(), shop.engine.begin() as first, shop.engine.begin() as second:
            for other in [first, second]:
                if other.connection.driver_connection is driver:
                    shop.publish(other, "other")

    assert shop.apply(shop.engine, bill, repeats=[True]) == ["other"]
