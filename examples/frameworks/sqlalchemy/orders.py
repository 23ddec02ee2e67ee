from uuid import UUID, uuid4

from sqlalchemy import func, literal, select
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[UUID] = mapped_column(primary_key=True)
    customer: Mapped[str]
    total: Mapped[int]


def place_order(session: Session, customer: str, total: int) -> Order:
    """The order and its event commit with the session's transaction."""
    order = Order(id=uuid4(), customer=customer, total=total)
    session.add(order)
    payload = literal({"customer": customer, "total": total}, JSONB)
    session.execute(select(func.postbox.publish("order", order.id, "order.placed", payload)))
    return order
