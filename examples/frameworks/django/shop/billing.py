import postbox.django
from django.db.backends.base.base import BaseDatabaseWrapper

from shop.models import Invoice
from shop.orders import OrderPlaced

worker = postbox.Worker(postbox.django.database(), "billing", strict=True, declare=True)


@worker.on(OrderPlaced)
def bill(tx: BaseDatabaseWrapper, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
    Invoice.objects.create(order_id=order.id, total=order.total)
