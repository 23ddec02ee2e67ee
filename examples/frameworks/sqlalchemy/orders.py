from dataclasses import dataclass
from uuid import UUID, uuid4

import postbox
from sqlalchemy.orm import Session

from models import Order


@dataclass
class OrderPlaced(postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: UUID
    customer: str
    total: int


def place_order(session: Session, customer: str, total: int) -> Order:
    """The order and its event commit with the session's transaction."""
    order = Order(id=uuid4(), customer=customer, total=total)
    session.add(order)
    postbox.Outbox().publish(session, OrderPlaced(order.id, customer, total))
    return order
