from django.db import connection, transaction
from django.test import TestCase
from postbox.testing import TestRelay, published

from shop.billing import consumer
from shop.models import Invoice
from shop.orders import OrderPlaced, place_order


class OrderTests(TestCase):
    def test_placing_an_order_publishes_an_event(self):
        order = place_order("ann", 10)
        [event] = published(connection)
        self.assertEqual(event.typed(OrderPlaced), OrderPlaced(order.pk, "ann", 10))

    def test_a_placed_order_is_billed(self):
        relay = TestRelay(connection, consumer)
        order = place_order("ann", 10)
        relay.drain()
        self.assertEqual(Invoice.objects.get(order_id=order.pk).total, 10)

    def test_a_rollback_publishes_nothing(self):
        with transaction.atomic():
            place_order("ann", 10)
            transaction.set_rollback(True)
        self.assertEqual(published(connection), [])
