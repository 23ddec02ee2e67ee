import pytest
from postbox.testing import TestRelay, published

from billing import consumer
from models import Invoice, sessions
from orders import OrderPlaced, place_order


@pytest.fixture
def session():
    with sessions() as session:
        session.begin()
        yield session  # closing the session rolls back


def test_placing_an_order_publishes_an_event(session):
    order = place_order(session, "ann", 10)
    [event] = published(session)
    assert event.typed(OrderPlaced) == OrderPlaced(order.id, "ann", 10)


def test_a_placed_order_is_billed(session):
    relay = TestRelay(session, consumer)
    order = place_order(session, "ann", 10)
    relay.drain()
    assert session.get_one(Invoice, order.id).total == 10
