from django.db import transaction
from django.test import TestCase

from shop.models import OutboxEvent
from shop.orders import place_order


class OrderTests(TestCase):
    def test_placing_an_order_publishes_an_event(self):
        order = place_order("ann", 10)
        event = OutboxEvent.objects.get(event_type="order.placed", payload__customer="ann")
        self.assertEqual(event.aggregate_id, str(order.pk))
        self.assertEqual(event.payload, {"customer": "ann", "total": 10})

    def test_a_rollback_publishes_nothing(self):
        with transaction.atomic():
            place_order("ann", 10)
            transaction.set_rollback(True)
        self.assertFalse(OutboxEvent.objects.exists())

    def test_the_model_writes_and_filters_events(self):
        names = {"aggregate_type": "order", "aggregate_id": "42", "event_type": "order.paid"}
        paid = OutboxEvent.objects.create(**names, payload={"total": 10, "items": ["tea"]})
        tombstone = OutboxEvent.objects.create(**names)
        events = OutboxEvent.objects.order_by("id")
        self.assertEqual(events.get(payload__total__gt=9), paid)
        self.assertEqual(events.get(payload__contains={"items": ["tea"]}), paid)
        self.assertEqual(events.get(payload={"items": ["tea"], "total": 10}), paid)
        self.assertEqual(events.get(payload__has_key="total"), paid)
        self.assertEqual(events.get(payload__isnull=True), tombstone)
        self.assertEqual(list(events.values_list("payload__total", flat=True)), [10, None])
        self.assertEqual(list(events.values_list("payload", flat=True)), [paid.payload, None])
