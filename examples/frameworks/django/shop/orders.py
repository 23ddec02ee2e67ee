from dataclasses import dataclass

import postbox
from django.db import connection, transaction

from shop.models import Order


@dataclass
class OrderPlaced(postbox.TypedEvent, event_type="order.placed", aggregate_type="order", aggregate_id="id"):
    id: int
    customer: str
    total: int


@transaction.atomic
def place_order(customer: str, total: int) -> Order:
    order = Order.objects.create(customer=customer, total=total)
    postbox.Outbox().publish(connection, OrderPlaced(order.pk, customer, total))
    return order
