from django.db import models

from shop.outbox import OutboxEvent

__all__ = ["Order", "OutboxEvent"]


class Order(models.Model):
    customer = models.TextField()
    total = models.IntegerField()
