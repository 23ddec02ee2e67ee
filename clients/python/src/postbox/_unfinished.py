"""Reports a SQLAlchemy session that is closed while it has published events.

Reading an attribute after a commit begins a new transaction. An event that is published too late lands in that
transaction, which closing the session rolls back.
"""

import logging
import sys
from functools import cache
from typing import Any

_KEY = "postbox.has_events"


def watch(session: Any) -> None:
    """Call after publishing. A transaction that the application began itself is its own to end."""
    if session.get_transaction().origin.name == "AUTOBEGIN":
        _listen()
        session.info[_KEY] = True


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
            "published events were rolled back, because their session was closed without a commit; hint: publish "
            "before the commit that saves your data",
            stack_info=True,
        )
