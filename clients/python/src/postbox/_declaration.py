"""The options of the SQL routine `declare_consumer`, for workers and migrations. The database validates them."""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal
from uuid import uuid4

Names = Iterable[str] | Literal["all"]

# Shows the database that one program has several consumers, of which none is another's new name.
_PROCESS = str(uuid4())


@dataclass(frozen=True, kw_only=True)
class RetryPolicy:
    """How a consumer retries a failed event.

    An event is dead after `attempts_max` attempts. The wait between two attempts begins at `backoff`, and doubles up to
    `backoff_max`. With `dead_blocks`, a dead event holds back the later events of its aggregate.

    A worker's values apply to the events that this worker takes. Any other value comes from SQL or a configuration
    file, or has its default. In a migration, a value that is not set leaves the stored one alone.
    """

    attempts_max: int | None = None
    backoff: timedelta | None = None
    backoff_max: timedelta | None = None
    dead_blocks: bool | None = None


def declaration_json(
    event_types: Names | None,
    retry: RetryPolicy | None,
    *,
    rate: str | None = None,
    order: str | None = None,
    topics: Names | None = None,
    worker: str | None = None,
    timeout_ms: int | None = None,
) -> str:
    retry = retry or RetryPolicy()
    settings = {
        "worker": worker,
        "process": worker and _PROCESS,
        "timeout_ms": timeout_ms,
        "attempts_max": retry.attempts_max,
        "backoff_ms": _milliseconds(retry.backoff),
        "backoff_max_ms": _milliseconds(retry.backoff_max),
        "dead_blocks": retry.dead_blocks,
        "rate": rate,
        "order": order,
    }
    options: dict[str, object] = {key: value for key, value in settings.items() if value is not None}

    for key, names in [("event_types", event_types), ("topics", topics)]:
        if names == "all":
            options[key] = None
        elif isinstance(names, str):
            raise TypeError(f'{key} is the string {names!r}; hint: pass a list of names, or "all"')
        elif names is not None:
            options[key] = sorted(set(names))

    return json.dumps(options, ensure_ascii=False)


def _milliseconds(time: timedelta | None) -> int | None:
    return None if time is None else time // timedelta(milliseconds=1)
