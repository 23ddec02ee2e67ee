"""Events that are classes of SQLModel, whose metaclass drops the keywords that it does not know."""

from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID, uuid4

import psycopg
import pytest
from sqlalchemy import DateTime, Engine
from sqlmodel import Field, Session, SQLModel

import postbox.psycopg
from postbox import Consumer, Event, InvalidEvent, Outbox, ReceivedEvent, TypedEvent
from postbox.testing import handle, published


class Placed(SQLModel, TypedEvent, event_type="placed", aggregate_type="order", aggregate_id="id", schema_version=2):
    id: UUID


class Paid(TypedEvent, SQLModel, event_type="paid", aggregate_type="order", aggregate_id="id"):
    id: UUID


class Refund(SQLModel, TypedEvent, table=True, event_type="refunded", aggregate_type="refund", aggregate_id="id"):
    id: UUID = Field(primary_key=True)
    amount: Decimal
    at: datetime = Field(sa_type=DateTime(timezone=True))


def new_refund() -> Refund:
    return Refund(id=uuid4(), amount=Decimal("1.50"), at=datetime.now(UTC))


@pytest.mark.parametrize(("value", "version"), [(Placed(id=uuid4()), 2), (Paid(id=uuid4()), 1), (new_refund(), 1)])
def test_a_model_is_published_and_handled(value: Placed | Paid | Refund, version: int, engine: Engine) -> None:
    handled = []
    consumer = Consumer(postbox.psycopg.database("unused"), "billing")
    consumer.on(type(value), without_transaction=True)(lambda payload, event: handled.append(payload.model_dump()))

    with Session(engine) as session:
        Outbox().publish(session, value)
        [event] = published(session)
        session.rollback()

    handle(consumer, None, event)
    assert (handled, event.aggregate_id, event.schema_version) == ([value.model_dump()], str(value.id), version)


def test_keywords_are_checked_and_not_inherited() -> None:
    class Derived(Placed):
        pass

    with pytest.raises(TypeError, match="is not an event"):
        Event.of(Derived(id=uuid4()))

    with pytest.raises(TypeError, match="needs all of the keywords"):

        class Partial(SQLModel, TypedEvent, event_type="placed"):
            pass


def test_a_table_validates_its_payload() -> None:
    with pytest.raises(InvalidEvent, match="amount"):
        ReceivedEvent(event_id="1", event_type="refunded", payload=b"{}").typed(Refund)


def test_an_expired_row_is_published_whole(engine: Engine, db: psycopg.Connection) -> None:
    refund = new_refund()
    expected = refund.model_dump()

    with Session(engine) as session:
        SQLModel.metadata.create_all(session.connection())
        session.add(refund)
        session.flush()
        session.expire_all()

        Outbox().publish(session, refund)
        [event] = published(session)
        session.rollback()

    assert event.typed(Refund).model_dump() == expected
