from django.db import models


class Order(models.Model):
    customer = models.TextField()
    total = models.IntegerField()


class Invoice(models.Model):
    order_id = models.BigIntegerField()
    total = models.IntegerField()
