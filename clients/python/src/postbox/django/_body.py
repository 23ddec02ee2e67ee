"""The bytes that stand for a request's body in its hash."""

import json
from hashlib import sha256
from typing import Any

from django.core.exceptions import RequestDataTooBig
from django.http import RawPostDataException

from postbox._errors import PostboxError
from postbox._requests import BODY_BYTES_MAX


def body_of(request: Any) -> bytes | None:
    """Returns `None` if the body is too large."""
    try:
        body: bytes = request.body
    except RequestDataTooBig:
        return None
    except RawPostDataException:
        body = _parsed(request)

    size = max(len(body), int(request.META.get("CONTENT_LENGTH") or 0))
    return body if size <= BODY_BYTES_MAX else None


def _parsed(request: Any) -> bytes:
    """The CSRF check reads a multipart form, and Django then keeps only its fields and files."""
    if request.POST or request.FILES:
        files = [(name, list(map(_described, uploads))) for name, uploads in request.FILES.lists()]
        return json.dumps([list(request.POST.lists()), files]).encode()

    data = getattr(request, "data", None)  # Django REST framework's parsed JSON
    if type(data) in (dict, list) and data:
        return json.dumps(data).encode()

    raise PostboxError("the request's body was consumed before @idempotent; hint: read request.body, not the stream")


def _described(upload: Any) -> list[str]:
    digest = sha256()
    for chunk in upload.chunks():
        digest.update(chunk)

    upload.seek(0)
    return [upload.name, upload.content_type, digest.hexdigest()]
