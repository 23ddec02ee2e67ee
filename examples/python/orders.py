"""An order service: POST /orders places an order, and a consumer adds up what each customer has spent.

Kill it at any instant and start it again: no order is lost, and none is placed or billed twice.
"""

import hashlib
import json
import os
import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import psycopg
from kafka_events import consume
from psycopg_pool import ConnectionPool

DATABASE_URL = os.environ.get("DATABASE_URL", "postgres://localhost/shop")
PORT = int(os.environ.get("PORT", "8080"))

TABLES = """
CREATE TABLE IF NOT EXISTS orders (
  id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer varchar(200) NOT NULL, total bigint NOT NULL);
CREATE TABLE IF NOT EXISTS spent (customer varchar(200) PRIMARY KEY, total numeric NOT NULL);
"""

# What the database says of a request that it refuses. Any other error may be over soon: 503, and the client tries again.
REFUSED = {
    "55P03": HTTPStatus.CONFLICT,  # the first request with this key is still being worked on
    "PB006": HTTPStatus.UNPROCESSABLE_ENTITY,  # the key was used for another body
    "PB007": HTTPStatus.BAD_REQUEST,  # no key, or too long a one
}

pool = ConnectionPool(DATABASE_URL, max_size=10, open=True)


def place_order(key: str | None, body: bytes) -> str:
    """Places the order once, however often the request comes. Each time the answer is the same."""
    match json.loads(body):
        case {"customer": str(customer), "total": int(total)} if not isinstance(total, bool):
            data = json.dumps({"customer": customer, "total": total})
        case _:
            raise ValueError("an order has a customer and a whole total")

    with pool.connection() as db:  # one transaction: it commits at the end of the block, and an exception rolls it back
        begin = "SELECT response::text FROM postbox.begin_request('order.place', %s, %s)"
        (answer,) = db.execute(begin, (key, hashlib.sha256(body).hexdigest())).fetchone()
        if answer is not None:
            return answer  # the one that the request had
        (order,) = db.execute(
            "INSERT INTO orders (customer, total) VALUES (%s, %s) RETURNING id::text", (customer, total)
        ).fetchone()
        db.execute("SELECT postbox.audit('order', %s, 'placed', %s)", (order, data))
        db.execute("SELECT postbox.publish('order', %s, 'order.placed', %s)", (order, data))
        answer = json.dumps({"order": order})
        db.execute("SELECT postbox.finish_request('order.place', %s, %s)", (key, answer))
    return answer


class Api(BaseHTTPRequestHandler):
    def do_POST(self):
        if self.path != "/orders":
            return self.answer(HTTPStatus.NOT_FOUND)
        try:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.answer(HTTPStatus.CREATED, place_order(self.headers["Idempotency-Key"], body))
        except (ValueError, psycopg.DataError):
            self.answer(HTTPStatus.BAD_REQUEST)
        except psycopg.Error as error:
            self.answer(REFUSED.get(error.sqlstate, HTTPStatus.SERVICE_UNAVAILABLE))

    def answer(self, status: HTTPStatus, body: str | None = None):
        content = (body or json.dumps({"error": status.phrase})).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *args):
        """Not a line for each request."""


def bill(headers, payload):
    """Adds the order to what its customer has spent. An event can come again: only the first time it is accepted."""
    if headers["event_type"] != "order.placed":
        return  # all that happens to orders comes here
    with pool.connection() as db:
        db.execute(
            "INSERT INTO spent SELECT * FROM json_to_record(%s) AS o (customer text, total bigint)"
            " WHERE (SELECT postbox.accept('billing', %s))"
            " ON CONFLICT (customer) DO UPDATE SET total = spent.total + excluded.total",
            (payload.decode(), headers["event_id"]),
        )


if __name__ == "__main__":
    with pool.connection() as db:
        db.execute(TABLES)
    server = ThreadingHTTPServer(("127.0.0.1", PORT), Api)
    Thread(target=server.serve_forever, daemon=True).start()
    print(f"listening on 127.0.0.1:{PORT}", file=sys.stderr)
    consume(bill)
