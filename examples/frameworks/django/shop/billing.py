import postbox.django
from django.db.backends.base.base import BaseDatabaseWrapper

from shop.models import Invoice
from shop.orders import OrderPlaced

consumer = postbox.Consumer(postbox.django.database(), "billing")


@consumer.on(OrderPlaced)
def bill(tx: BaseDatabaseWrapper, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
    Invoice.objects.create(order_id=order.id, total=order.total)
