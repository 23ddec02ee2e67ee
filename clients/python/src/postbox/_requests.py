"""Idempotent requests, for every web framework. Hashes and stored responses equal those of the other libraries."""

import json
import logging
from base64 import b64decode, b64encode
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from hashlib import sha256
from http import HTTPStatus
from typing import Any
from urllib.parse import quote

from postbox._database import AsyncDatabase, Database
from postbox._dialects import require_postgres
from postbox._sqlstate import is_conflict, sqlstate

_log = logging.getLogger("postbox")

PATIENCE = timedelta(seconds=5)
# The largest request that is buffered, and the largest response that is stored.
BODY_BYTES_MAX = 2 << 20
# The limit of the SQL function `begin_request`.
_KEY_BYTES_MAX = 1_000
# Concurrent requests with one key conflict under SERIALIZABLE. The next try sees the stored response.
_CONFLICT_RETRIES_MAX = 10
_BEGIN = """SELECT replayed, response::text
FROM @begin_request(?, ?, ?, ?, CAST(? AS double precision) * interval '1 second')"""
_FINISH = "SELECT @finish_request(?, ?, CAST(? AS text)::json, ?)::text"


@dataclass
class Response:
    status: int
    headers: list[tuple[str, str]]
    """One character per byte, because header values need not be UTF-8."""
    body: bytes


def problem(status: int, detail: str) -> Response:
    """Problem details, as in RFC 9457."""
    body = json.dumps({"status": status, "title": HTTPStatus(status).phrase, "detail": detail}).encode()
    return Response(status, [("content-type", "application/problem+json"), ("content-length", str(len(body)))], body)


def check_key(key: str) -> Response | None:
    if key and len(key) <= _KEY_BYTES_MAX and key.isascii() and key.replace("\t", " ").isprintable():
        return None
    return problem(
        400,
        "This request needs an Idempotency-Key header of 1 to 1,000 bytes. Use a new key for each request and the same "
        "key for its retries.",
    )


def too_large() -> Response:
    return problem(413, "The request body is too large.")


def target_of(raw_path: bytes | None, path: str, query: bytes) -> bytes:
    """The path and query as the client sent them. Not every server keeps the path's own encoding."""
    encoded = raw_path.partition(b"?")[0] if raw_path else quote(path, safe="/:@!$&'()*+,;=").encode()
    return encoded + b"?" + query if query else encoded


def request_hash(method: str, target: bytes, body: bytes) -> str:
    return b64encode(sha256(b"%b %b\n%b" % (method.encode(), target, body)).digest()).decode()


def is_stored(status: int) -> bool:
    return 200 <= status < 400


class _Rollback(Exception):
    """Leaves a transaction's block without a commit."""


class Receipt:
    """The transaction of one request. Call `begin`, then perhaps `commit`, and always `close`."""

    def __init__(
        self, database: Database[Any] | AsyncDatabase[Any], schema: str, operation: str, tenant: str, key: str
    ) -> None:
        if not isinstance(tenant, str):
            raise TypeError(f"the tenant is {type(tenant).__name__}; hint: return a string, such as str(user.id)")
        self._database = database
        self._schema = schema
        self._operation = operation
        self._tenant = tenant
        self._key = key
        self._connection = AsyncExitStack()
        self._transaction = AsyncExitStack()
        self.tx: Any = None

    async def begin(self, request_hash: str, patience: timedelta) -> Response | None:
        """Claims the key and sets `tx`, or returns the response to send instead of running the handler."""
        values = [self._operation, self._key, request_hash, self._tenant, patience.total_seconds()]
        try:
            is_replayed, stored = await self._claim(values)
        except Exception as error:
            if sqlstate(error) == "55P03":
                return problem(409, "A request with this idempotency key is in progress. Retry later.")
            if sqlstate(error) == "PB006":
                return problem(422, "This idempotency key was used for another request.")
            return self._unavailable()
        return self._replay(stored) if is_replayed else None

    async def _claim(self, values: list[object]) -> tuple[bool, str]:
        self._link = await self._connection.enter_async_context(self._database._connect())
        retries = 0
        while True:
            self.tx = await self._transaction.enter_async_context(self._link.transaction())
            db = await self._link.executor(self.tx)
            require_postgres(db.dialect, "the middleware")
            try:
                rows, _ = await db.run(self._schema, "requests", _BEGIN, values)
            except Exception as error:
                if not is_conflict(error) or retries == _CONFLICT_RETRIES_MAX:
                    raise
                retries += 1
                await self._roll_back()
            else:
                return rows[0][0], rows[0][1]

    async def commit(self, response: Response) -> Response | None:
        """Stores the response and commits. If that fails, returns the response to send instead."""
        if len(response.body) > BODY_BYTES_MAX:
            return self.refuse("the response body exceeds 2 MiB")
        # A session cookie must not be replayed to whoever sends the retry.
        headers = [(name.lower(), value) for name, value in response.headers if name.lower() != "set-cookie"]
        stored = json.dumps({"status": response.status, "headers": headers, "body": b64encode(response.body).decode()})
        try:
            db = await self._link.executor(self.tx)
            await db.run(self._schema, "requests", _FINISH, [self._operation, self._key, stored, self._tenant])
            await self._transaction.aclose()
        except Exception:
            return self._unavailable()
        return None

    async def close(self) -> None:
        """Rolls back what is not committed, which frees the key, and releases the connection."""
        self.tx = None
        try:
            await self._roll_back()
        finally:
            with suppress(Exception):  # the outcome is settled
                await self._connection.aclose()

    async def _roll_back(self) -> None:
        with suppress(Exception):  # a broken connection has rolled back
            async with self._transaction:
                raise _Rollback

    def _replay(self, text: str) -> Response:
        try:
            stored = json.loads(text)
            headers = [(str(name), str(value)) for name, value in stored["headers"]]
            body = b64decode(stored["body"], validate=True)
            return Response(int(stored["status"]), [*headers, ("idempotency-replayed", "true")], body)
        except (KeyError, TypeError, ValueError):
            return self.refuse("cannot decode the stored response")

    def _unavailable(self) -> Response:
        _log.exception("the idempotent request %s failed", self._operation)
        return problem(503, "Try again with the same Idempotency-Key.")

    def refuse(self, reason: str) -> Response:
        _log.error("the idempotent request %s failed: %s", self._operation, reason)
        return problem(500, "Internal error. See the service log for details.")
