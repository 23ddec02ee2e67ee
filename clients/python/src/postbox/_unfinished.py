"""Reports a SQLAlchemy session that is closed while it has published events.

After a commit, reading an attribute or calling postbox begins a new transaction. An event that is published too late
lands in that transaction, which closing the session rolls back.
"""

import logging
import sys
from functools import cache
from typing import Any
from weakref import WeakSet

_KEY = "postbox.has_events"

# The sessions' transactions whose first action was a call of postbox.
begun_by_postbox: WeakSet[Any] = WeakSet()


def watch(session: Any) -> None:
    """Call after publishing. A transaction that the application began itself is its own to end."""
    if session.get_transaction().origin.name == "AUTOBEGIN":
        _listen()
        session.info[_KEY] = True


def has_events(session: Any) -> bool:
    """Whether a watched transaction has events and is still open."""
    return _KEY in session.info


@cache
def _listen() -> None:
    from sqlalchemy import event
    from sqlalchemy.orm import Session

    event.listen(Session, "after_commit", _forget)
    event.listen(Session, "after_rollback", _forget)
    event.listen(Session, "after_transaction_end", _report)


def _forget(session: Any) -> None:
    if not session.in_nested_transaction():
        session.info.pop(_KEY, None)


def _report(session: Any, transaction: Any) -> None:
    # An exception that is on its way explains the rollback.
    if transaction.parent is None and session.info.pop(_KEY, False) and sys.exception() is None:
        logging.getLogger("postbox").error(
            "published events or changes to schedules were rolled back, because their session was closed without a "
            "commit; hint: call postbox before the commit that saves your data",
            stack_info=True,
        )
