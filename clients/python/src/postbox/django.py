"""Django: connections for workers, idempotent views, and the migration that installs postbox's schema."""

import inspect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from django.core.exceptions import RequestDataTooBig
from django.db import DEFAULT_DB_ALIAS, connections, router, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState
from django.http import HttpRequest, HttpResponse, HttpResponseBase

from postbox import _requests
from postbox._database import Database, Link
from postbox._errors import PostboxError
from postbox._executor import run_blocking
from postbox._requests import BODY_BYTES_MAX, Receipt, Response
from postbox._schema import Part, migration_statement

__all__ = ["Install", "database", "idempotent"]

_P = ParamSpec("_P")
_Request = TypeVar("_Request", bound=HttpRequest)


def database(using: str = DEFAULT_DB_ALIAS) -> Database[BaseDatabaseWrapper]:
    """Runs a worker's handlers in `transaction.atomic(using)`, so they can use the ORM. They get the connection."""

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        try:
            yield _WorkerLink(connections[using])
        finally:
            with suppress(Exception):  # the connection may be broken
                connections.close_all()

    return Database(link, is_thread_local=True)


class _Link(Link[BaseDatabaseWrapper]):
    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        if not connection.settings_dict["AUTOCOMMIT"]:  # atomic() would then commit nothing
            raise PostboxError(f"the database {connection.alias!r} has AUTOCOMMIT off; hint: use Django's default")
        self.connection = connection

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[BaseDatabaseWrapper]:
        with transaction.atomic(self.connection.alias, durable=True):
            yield self.connection


class _WorkerLink(_Link):
    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        super().__init__(connection)
        connection.ensure_connection()

    def driver_connection(self) -> Any:
        return self.connection.connection


def idempotent(
    operation: str,
    *,
    tenant: Callable[[HttpRequest], str] = lambda request: "",
    patience: timedelta = _requests.PATIENCE,
    using: str = DEFAULT_DB_ALIAS,
    schema: str = "postbox",
) -> Callable[
    [Callable[Concatenate[_Request, _P], HttpResponseBase]], Callable[Concatenate[_Request, _P], HttpResponseBase]
]:
    """Middleware for one view, which then runs once per `Idempotency-Key`. Retries get the stored response.

        @idempotent("order.place", tenant=lambda request: str(request.user.pk))
        def place(request: HttpRequest) -> HttpResponse: ...

    The view runs in `transaction.atomic(using)`. A 2xx or 3xx response is stored and committed. Any other response or
    an exception rolls back, which frees the key. Keys are scoped to `operation` and `tenant`, so that no client gets
    another's response. A retry waits for the original request for `patience`, and then gets a 409. It needs PostgreSQL
    and `postbox migrate requests`.
    """

    @asynccontextmanager
    async def link() -> AsyncIterator[_Link]:
        yield _Link(connections[using])

    def decorate(
        view: Callable[Concatenate[_Request, _P], HttpResponseBase],
    ) -> Callable[Concatenate[_Request, _P], HttpResponseBase]:
        if inspect.iscoroutinefunction(view):
            raise TypeError("Django has no transactions in async views; hint: define the view with `def`")

        @wraps(view)
        def once(request: _Request, /, *args: _P.args, **kwargs: _P.kwargs) -> HttpResponseBase:
            key = request.headers.get("Idempotency-Key", "")
            if refusal := _requests.check_key(key):
                return _http_response(refusal)
            digest = _request_hash(request)
            if digest is None:
                return _http_response(_requests.too_large())
            receipt = Receipt(Database(link), schema, operation, tenant(request), key)
            try:
                if answer := run_blocking(receipt.begin(digest, patience)):
                    return _http_response(answer)
                response = view(request, *args, **kwargs)
                if not _requests.is_stored(response.status_code):
                    return response
                failure = run_blocking(receipt.commit(_buffered(response)))
                return _http_response(failure) if failure else response
            finally:
                run_blocking(receipt.close())

        # Inside the transaction of ATOMIC_REQUESTS, a failed commit could not be answered with a 503.
        return transaction.non_atomic_requests(using)(once)

    return decorate


def _request_hash(request: HttpRequest) -> str | None:
    """Returns `None` if the body is too large."""
    try:
        body = request.body
    except RequestDataTooBig:
        return None
    if len(body) > BODY_BYTES_MAX:
        return None
    scope = getattr(request, "scope", None)
    if scope is not None:
        raw_path, query = scope.get("raw_path"), scope.get("query_string", b"")
    else:  # Gunicorn and uWSGI keep the encoded path
        raw_path = request.META.get("RAW_URI", request.META.get("REQUEST_URI", "")).encode("latin-1")
        query = request.META.get("QUERY_STRING", "").encode("latin-1")
    return _requests.request_hash(request.method or "", _requests.target_of(raw_path, request.path, query), body)


def _buffered(response: Any) -> Response:
    """Renders a template, or reads a stream, while the transaction is open."""
    if callable(getattr(response, "render", None)):
        response.render()
    body = bytearray()
    for chunk in response:
        body += chunk
        if len(body) > BODY_BYTES_MAX:
            break
    if response.streaming:
        response.streaming_content = [bytes(body)]
    return Response(response.status_code, list(response.items()), bytes(body))


def _http_response(response: Response) -> HttpResponse:
    headers: dict[str, str] = {}
    for name, value in response.headers:  # Django keeps one value for each name
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    result = HttpResponse(response.body, status=response.status, headers=headers)
    if "content-type" not in headers:
        del result["content-type"]
    return result


class Install(Operation):
    """A migration operation that installs or upgrades parts of the schema `postbox` on PostgreSQL.

        operations = [postbox.django.Install("outbox", "requests")]

    It installs the version that comes with this library, and is safe to run again. It cannot be reversed.
    """

    reversible = False

    def __init__(self, part: Part, *parts: Part) -> None:
        self._parts = (part, *parts)

    def state_forwards(self, app_label: str, state: ProjectState) -> None:
        pass

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        if router.allow_migrate(schema_editor.connection.alias, app_label):
            for part in self._parts:
                schema_editor.execute(migration_statement(schema_editor.connection.vendor, part), params=None)

    def describe(self) -> str:
        return f"Install postbox's {', '.join(self._parts)}"
