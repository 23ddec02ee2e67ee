import os

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from orders import place_order

PUBLISHED = text("SELECT aggregate_id, event_type, payload FROM postbox.outbox WHERE txid = pg_current_xact_id()")


@pytest.fixture
def session():
    with Session(create_engine(os.environ["DATABASE_URL"])) as session:
        yield session  # closing the session rolls back


def test_placing_an_order_publishes_an_event(session):
    order = place_order(session, "ann", 10)
    assert session.execute(PUBLISHED).all() == [(str(order.id), "order.placed", {"customer": "ann", "total": 10})]
