import json

from django.db import connection, transaction

from shop.models import Order


@transaction.atomic
def place_order(customer: str, total: int) -> Order:
    order = Order.objects.create(customer=customer, total=total)
    payload = json.dumps({"customer": customer, "total": total})
    with connection.cursor() as cursor:
        cursor.execute("SELECT postbox.publish('order', %s, 'order.placed', %s)", [order.pk, payload])
    return order
