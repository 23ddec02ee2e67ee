"""Verifies the signatures of the webhook sink, which follow the Standard Webhooks specification."""

import hmac
import re
import time
from base64 import b64decode, b64encode
from collections.abc import Iterable
from datetime import timedelta

from postbox._errors import BadSignature
from postbox._headers import Headers, pairs_of

_TOLERANCE = timedelta(minutes=5)
# The sink accepts no shorter key. An empty one would let anybody sign.
_KEY_BYTES_MIN = 16


def verify(secrets: str | Iterable[str], headers: Headers, body: bytes, *, tolerance: timedelta = _TOLERANCE) -> None:
    """Raises `BadSignature` unless one of the secrets has signed this body, at a time within `tolerance` of now.

    A secret is `whsec_` and base64, and a malformed one raises `ValueError`. To rotate it, pass the old and the new
    one. `body` must be the bytes as they arrived.
    """
    keys = [_key(secret) for secret in (secrets.split() if isinstance(secrets, str) else secrets)]
    if not keys:
        raise ValueError("there is no webhook secret")
    found = {name.lower(): value for name, value in pairs_of(headers)}
    event_id, timestamp, signatures = (found.get(f"webhook-{name}") for name in ("id", "timestamp", "signature"))
    if not (event_id and timestamp and signatures):
        raise BadSignature("the request lacks one of the headers webhook-id, webhook-timestamp and webhook-signature")
    if not re.fullmatch(r"[0-9]{1,18}", timestamp) or abs(time.time() - int(timestamp)) > tolerance.total_seconds():
        raise BadSignature("the request's timestamp is outside the tolerance; hint: compare the two clocks")
    signed = f"{event_id}.{timestamp}.".encode(errors="replace") + body
    expected = [b"v1," + b64encode(hmac.digest(key, signed, "sha256")) for key in keys]
    given = signatures.encode(errors="replace").split()
    if not any(hmac.compare_digest(one, other) for one in expected for other in given):
        raise BadSignature("no signature matches; hint: check the secret, and pass the body before it is parsed")


def _key(secret: str) -> bytes:
    try:
        key = b64decode(secret.strip().removeprefix("whsec_"), validate=True)
    except ValueError:
        key = b""
    if len(key) < _KEY_BYTES_MIN:
        raise ValueError("a webhook secret is malformed; hint: use `whsec_` and at least 16 bytes in base64")
    return key
