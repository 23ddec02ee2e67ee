import postbox.sqlalchemy
from sqlalchemy.orm import Session

from models import Invoice, sessions
from orders import OrderPlaced

consumer = postbox.Consumer(postbox.sqlalchemy.database(sessions), "billing")


@consumer.on(OrderPlaced)
def bill(session: Session, order: OrderPlaced, event: postbox.ReceivedEvent) -> None:
    session.add(Invoice(order_id=order.id, total=order.total))


if __name__ == "__main__":
    consumer.run()
