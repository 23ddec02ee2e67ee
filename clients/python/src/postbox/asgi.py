"""Idempotent requests for FastAPI, Starlette and other ASGI applications on asyncio."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import timedelta
from typing import Any

from postbox import _requests
from postbox._caller import certificates_of
from postbox._database import AsyncDatabase, Database
from postbox._errors import NotInTransaction, PostboxError
from postbox._exchange import EXCHANGE_KEY, App, Exchange, Message, Receive, Send, watched
from postbox._executor import run_blocking
from postbox._requests import BODY_BYTES_MAX, Receipt, Response

__all__ = ["IdempotencyMiddleware", "transaction"]


_SCOPE_KEY = "postbox.receipt"
_LATE_AUTHENTICATION = (
    "the client may be authenticated inside the middleware; hint: unless the route logs in or out, authenticate in a "
    "middleware that you add later, and set `tenant`"
)


def transaction[T](request: Mapping[str, Any], database: Database[T] | AsyncDatabase[T]) -> T:
    """Returns the middleware's transaction for a Starlette or FastAPI `Request`, or for an ASGI scope.

    Raises `NotInTransaction` if no middleware with this `database` covers the route, or if the response is complete.
    """
    receipt: Receipt | None = request.get(_SCOPE_KEY)
    if receipt is None or receipt._database is not database or receipt.tx is None:
        raise NotInTransaction("this request has no transaction; hint: add its route to IdempotencyMiddleware's routes")
    tx: T = receipt.tx
    return tx


class IdempotencyMiddleware:
    """Runs a request once per `Idempotency-Key`, and sends the stored response to its retries.

        app.add_middleware(IdempotencyMiddleware, database=database, routes={"POST /orders/{id}/pay": "order.pay"})

    The handler writes in `transaction(request, database)`. After a 2xx or 3xx response, the middleware stores the
    response and commits, and only then sends it. Any other response or an exception rolls back, which frees the key.
    It needs PostgreSQL and `postbox migrate requests`.
    """

    def __init__(
        self,
        app: App,
        *,
        database: Database[Any] | AsyncDatabase[Any],
        routes: Mapping[str, str],
        tenant: Callable[[Message], str | None] | None = None,
        patience: timedelta = _requests.PATIENCE,
        schema: str = "postbox",
    ) -> None:
        """`routes` maps `METHOD /path` to the operation that scopes its keys. `{name}` matches one path segment.

        `tenant` gets the ASGI scope and names the authenticated client, so that none gets another's response. A retry
        waits for the original request for `patience`, and then gets a 409.

        If a request has no tenant, or if authentication may run inside the middleware, only a retry with the same
        headers gets the response.
        """
        if isinstance(database, Database) and database._is_thread_local:
            raise TypeError("Django's connections belong to one thread; hint: use postbox.django.idempotent")

        self._app = watched(app)
        self._database = database
        self._routes = [(_pattern(route), operation) for route, operation in routes.items()]
        self._tenant = tenant or (lambda scope: None)
        self._has_inner_authentication = _has_authentication(app)
        self._patience = patience
        self._schema = schema
        self._shielded: set[asyncio.Task[None]] = set()

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        operation = self._operation(scope) if scope["type"] == "http" else None
        if operation is None:
            return await self._app(scope, receive, send)
        if isinstance(self._database, AsyncDatabase):
            return await self._handle(operation, scope, receive, send, lambda step: step)
        # A blocking handler's thread cannot be cancelled, so its connection must not be released under it.
        task = asyncio.create_task(self._handle_blocking(operation, scope, receive, send))
        self._shielded.add(task)
        task.add_done_callback(self._shielded.discard)
        await asyncio.shield(task)

    def _operation(self, scope: Message) -> str | None:
        path = scope["path"]
        root = scope.get("root_path", "")
        line = f"{scope['method']} {path.removeprefix(root) if path.startswith(root + '/') else path}"
        return next((operation for pattern, operation in self._routes if pattern.fullmatch(line)), None)

    async def _handle_blocking(self, operation: str, scope: Message, receive: Receive, send: Send) -> None:
        # In a shared pool, waiting retries could occupy every thread, and keep the original from committing.
        thread = ThreadPoolExecutor(1, "postbox")
        context = copy_context()

        def run(step: Coroutine[Any, Any, Any]) -> Awaitable[Any]:
            return asyncio.wrap_future(thread.submit(context.run, run_blocking, step))

        try:
            await self._handle(operation, scope, receive, send, run)
        finally:
            thread.shutdown(wait=False)

    async def _handle(
        self,
        operation: str,
        scope: Message,
        receive: Receive,
        send: Send,
        run: Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]],
    ) -> None:
        key = next((value for name, value in scope["headers"] if name == b"idempotency-key"), b"").decode("latin-1")
        if refusal := _requests.check_key(key):
            return await _send(send, refusal)
        body = await _read_body(receive)
        if body is None:
            return None
        if len(body) > BODY_BYTES_MAX:
            return await _send(send, _requests.too_large())
        target = _requests.target_of(scope.get("raw_path"), scope["path"], scope.get("query_string", b""))
        tenant = self._tenant(scope)
        receipt = Receipt(self._database, self._schema, operation, tenant, key, _headers_of(scope))

        if self._has_inner_authentication and "user" not in scope:
            receipt.bind(_LATE_AUTHENTICATION)

        async def commit(response: Response) -> Any:
            if exchange.is_cut:
                return receipt.refuse("the client left, or the response ended before it was complete")
            if not _requests.is_stored(response.status):
                return None

            try:
                check_other_changes()  # the check at the end of its block would follow the response
            except PostboxError as error:
                return receipt.refuse(str(error))

            if self._authenticates_late(tenant, scope, inner):
                receipt.bind(_LATE_AUTHENTICATION)
            return await run(receipt.commit(response))

        async def settle(response: Response) -> None:
            failure = await commit(response)
            await run(receipt.close())
            await _send(send, failure or response)
            if failure:
                raise _NotCommitted

        exchange = Exchange(body, receive, settle)
        # Extensions would let the application send a response that cannot be buffered.
        extensions = _without_responses(scope.get("extensions") or {})
        inner = {**scope, _SCOPE_KEY: receipt, EXCHANGE_KEY: exchange, "extensions": extensions}

        try:
            digest = _requests.request_hash(scope["method"], target, body)
            if answer := await run(receipt.begin(digest, self._patience)):
                await run(receipt.close())
                return await _send(send, answer)

            try:
                async with self._database._scope.in_transaction(lambda: receipt.tx) as check_other_changes:
                    await self._app(inner, exchange.receive, exchange.send)
            except* _NotCommitted:
                pass
        finally:
            await run(receipt.close())

    def _authenticates_late(self, tenant: str | None, before: Message, after: Message) -> bool:
        """Whether the application has identified the client in a step that a replay would skip."""
        # Routing changes the scope's paths, which `tenant` may read.
        identity = {name: after[name] for name in ("user", "auth", "state", "session") if name in after}
        if _requests.has_changed(lambda: self._tenant({**before, **identity}), tenant):
            return True
        return "user" in after and "user" not in before


class _NotCommitted(Exception):
    """Unwinds the application from its last `send`, so that the response's background tasks do not run."""


def _headers_of(scope: Message) -> list[tuple[str, str]]:
    headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in scope["headers"]]
    return headers + [(":peer", certificate) for certificate in certificates_of(scope)]


def _has_authentication(app: Any) -> bool:
    """Whether Starlette's `AuthenticationMiddleware` is among the layers of `app`."""
    if any(base.__module__ == "starlette.middleware.authentication" for base in type(app).__mro__):
        return True
    return hasattr(app, "app") and _has_authentication(app.app)


def _pattern(route: str) -> re.Pattern[str]:
    if not re.fullmatch(r"[A-Z]+ /.*", route):
        raise ValueError(f"the route {route!r} is malformed; hint: write it as 'POST /orders'")
    return re.compile("[^/]+".join(map(re.escape, re.split(r"\{[^/]*?\}", route))))


def _without_responses(extensions: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in extensions.items() if not name.startswith("http.response.")}


async def _read_body(receive: Receive) -> bytes | None:
    """Returns `None` if the client has gone. Stops reading once the body is too large."""
    body = bytearray()
    while True:
        message = await receive()
        if message["type"] != "http.request":
            return None
        body += message.get("body", b"")
        if not message.get("more_body") or len(body) > BODY_BYTES_MAX:
            return bytes(body)


async def _send(send: Send, response: Response) -> None:
    headers = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in response.headers]
    await send({"type": "http.response.start", "status": response.status, "headers": headers})
    await send({"type": "http.response.body", "body": response.body})
