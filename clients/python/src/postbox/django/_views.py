"""The decorator for idempotent views."""

import inspect
from collections.abc import Callable
from datetime import timedelta
from functools import wraps
from typing import Any, Concatenate

from django.db import DEFAULT_DB_ALIAS, transaction
from django.http import HttpRequest, HttpResponse, HttpResponseBase

from postbox import _requests
from postbox._caller import certificates_of
from postbox._executor import run_blocking
from postbox._requests import BODY_BYTES_MAX, Receipt, Response
from postbox.django import _rest_framework
from postbox.django._body import body_of
from postbox.django._link import refusing_other_aliases, request_database

_LATE_AUTHENTICATION = (
    "the client may be authenticated inside the view; hint: unless the view logs in or out, put @idempotent below the "
    "decorators that authenticate"
)


def idempotent[R: HttpRequest, **P](
    operation: str,
    *,
    tenant: Callable[[HttpRequest], str | None] | None = None,
    patience: timedelta = _requests.PATIENCE,
    using: str = DEFAULT_DB_ALIAS,
    schema: str = "postbox",
) -> Callable[[Callable[Concatenate[R, P], HttpResponseBase]], Callable[Concatenate[R, P], HttpResponseBase]]:
    """Middleware for one view, which then runs once per `Idempotency-Key`. Retries get the stored response.

        @idempotent("order.place", tenant=lambda request: str(request.user.pk))
        def place(request: HttpRequest) -> HttpResponse: ...

    The view runs in `transaction.atomic(using)`. A 2xx or 3xx response is stored and committed. Any other response or
    an exception rolls back, which frees the key. Keys are scoped to `operation` and `tenant`, so that no client gets
    another's response. A retry waits for the original request for `patience`, and then gets a 409. It needs PostgreSQL
    and `postbox migrate requests`.

    If a request has no tenant, or if the tenant changes in the view, as at a login, only a retry with the same headers
    gets the response.

    With Django REST framework, it runs after authentication, permissions and throttles, above or below `@api_view`.
    The same view's `GET`, `HEAD` and `OPTIONS` need no key.
    """

    database = request_database(using)

    def once(view: Callable[..., HttpResponseBase], request: Any, /, *args: Any, **kwargs: Any) -> HttpResponseBase:
        key = request.headers.get("Idempotency-Key", "")
        if not key and request.method in ("GET", "HEAD", "OPTIONS") and _rest_framework.has_authenticated(request):
            return view(request, *args, **kwargs)
        if refusal := _requests.check_key(key):
            return _http_response(refusal)

        body = body_of(request)
        if body is None:
            return _http_response(_requests.too_large())

        client = tenant(request) if tenant else None
        receipt = Receipt(database, schema, operation, client, key, _headers_of(request))

        try:
            if answer := run_blocking(receipt.begin(_request_hash(request, body), patience)):
                return _http_response(answer)

            with refusing_other_aliases(using, receipt.guard):
                response = view(request, *args, **kwargs)
            if not _requests.is_stored(response.status_code):
                return response

            has_changed = tenant is not None and _requests.has_changed(lambda: tenant(request), client)
            if has_changed or _rest_framework.ran_inside(request, response):
                receipt.bind(_LATE_AUTHENTICATION)

            response = _rest_framework.finalized(request, response)
            failure = run_blocking(receipt.commit(_buffered(response)))
            return _http_response(failure) if failure else response
        finally:
            run_blocking(receipt.close())

    def decorate(
        view: Callable[Concatenate[R, P], HttpResponseBase],
    ) -> Callable[Concatenate[R, P], HttpResponseBase]:
        if inspect.iscoroutinefunction(view):
            raise TypeError("Django has no transactions in async views; hint: define the view with `def`")

        api_view = _rest_framework.class_of(view)

        @wraps(view)
        def decorated(request: R, /, *args: P.args, **kwargs: P.kwargs) -> HttpResponseBase:
            if not hasattr(request, "META"):
                raise TypeError("the view's first argument is not a request; hint: use method_decorator on a method")
            if api_view is None or _rest_framework.has_authenticated(request):
                return once(view, request, *args, **kwargs)

            _rest_framework.wrap_handler(api_view, request, once)
            return view(request, *args, **kwargs)

        # Inside the transaction of ATOMIC_REQUESTS, a failed commit could not be answered with a 503.
        return transaction.non_atomic_requests(using)(decorated)

    return decorate


def _headers_of(request: HttpRequest) -> list[tuple[str, str]]:
    peers = [request.META.get(name) for name in ["REMOTE_USER", "SSL_CLIENT_CERT", "SSL_CLIENT_S_DN"]]
    peers += certificates_of(getattr(request, "scope", {}))

    headers = [*request.headers.items(), *((":peer", peer) for peer in peers)]
    return [(name, str(value)) for name, value in headers if value]


def _request_hash(request: HttpRequest, body: bytes) -> str:
    scope = getattr(request, "scope", None)
    if scope is not None:
        raw_path = scope.get("raw_path")
        query = scope.get("query_string", b"")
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
