"""An order service with SQLAlchemy and FastAPI: POST /orders places an order, and a consumer adds up what each customer has spent.

Kill it at any instant and start it again: no order is lost, and none is placed or billed twice.
"""

import hashlib
import json
import os
from http import HTTPStatus
from threading import Thread
from uuid import UUID

import uvicorn
from fastapi import Body, FastAPI, Header, Response
from kafka_events import consume
from sqlalchemy import JSON, BigInteger, Identity, Numeric, String, create_engine, func, literal, select
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.exc import DataError, DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

DATABASE_URL = os.environ.get("DATABASE_URL", "postgres://localhost/shop")
engine = create_engine(DATABASE_URL.replace("postgres://", "postgresql+psycopg://"))
Transaction = sessionmaker(engine).begin  # commits at the end of its block, and an exception rolls it back
postbox = func.postbox  # its functions, as SQLAlchemy calls them: postbox.accept(..)
app = FastAPI()


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(BigInteger, Identity(always=True), primary_key=True)
    customer: Mapped[str] = mapped_column(String(200))
    total: Mapped[int] = mapped_column(BigInteger)


class Spent(Base):
    __tablename__ = "spent"
    customer: Mapped[str] = mapped_column(String(200), primary_key=True)
    total: Mapped[int] = mapped_column(Numeric)


def begin_request(db: Session, operation: str, key: str, request: object) -> str | None:
    """The answer that the request had, if it was answered."""
    request_hash = hashlib.sha256(json.dumps(request, sort_keys=True).encode()).hexdigest()
    response = select(func.to_json(postbox.begin_request(operation, key, request_hash)))
    return db.scalar(response)["response"]


@app.post("/orders", status_code=HTTPStatus.CREATED)
def place_order(customer: str = Body(), total: int = Body(), idempotency_key: str = Header()) -> dict:
    """Places the order once, however often the request comes. Each time the answer is the same."""
    data = {"customer": customer, "total": total}
    with Transaction() as db:
        answer = begin_request(db, "order.place", idempotency_key, data)
        if answer is None:
            order = Order(**data)
            db.add(order)
            db.flush()  # now it has its id
            answer = {"order": str(order.id)}
            db.execute(select(postbox.audit("order", str(order.id), "placed", literal(data, JSON))))
            db.execute(select(postbox.publish("order", str(order.id), "order.placed", literal(data, JSON))))
            db.execute(select(postbox.finish_request("order.place", idempotency_key, literal(answer, JSON))))
    return answer


# What the database says of a request that it refuses. Any other error may be over soon: 503, and the client tries again.
REFUSED = {
    "55P03": HTTPStatus.CONFLICT,  # the first request with this key is still being worked on
    "PB006": HTTPStatus.UNPROCESSABLE_ENTITY,  # the key was used for another body
    "PB007": HTTPStatus.BAD_REQUEST,  # no key, or too long a one
}


@app.exception_handler(DBAPIError)
def refused(_request, error: DBAPIError):
    if isinstance(error, DataError):  # no table takes it
        return Response(status_code=HTTPStatus.BAD_REQUEST)
    return Response(status_code=REFUSED.get(error.orig.sqlstate, HTTPStatus.SERVICE_UNAVAILABLE))


def bill(headers, payload):
    """Adds the order to what its customer has spent. An event can come again: only the first time it is accepted."""
    if headers["event_type"] != "order.placed":
        return  # all that happens to orders comes here
    with Transaction() as db:
        if db.scalar(select(postbox.accept("billing", UUID(headers["event_id"])))):
            order = json.loads(payload)
            add = insert(Spent).values(customer=order["customer"], total=order["total"])
            add = add.on_conflict_do_update(index_elements=["customer"], set_={"total": Spent.total + add.excluded.total})
            db.execute(add)


if __name__ == "__main__":
    Base.metadata.create_all(engine)
    config = uvicorn.Config(app, host="127.0.0.1", port=int(os.environ.get("PORT", "8080")))
    listen = {"sockets": [config.bind_socket()]}  # here: where the port is taken, nothing starts
    Thread(target=uvicorn.Server(config).run, kwargs=listen, daemon=True).start()
    consume(bill)
