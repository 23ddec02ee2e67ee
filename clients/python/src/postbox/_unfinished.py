"""Notices an event that is published after a SQLAlchemy session's commit.

A session that has committed needs a new transaction before it can publish. But reading an attribute begins one. A late
event lands in that transaction, which closing the session rolls back, and this module reports that.
"""

import logging
import sys
from functools import cache
from typing import Any
from weakref import WeakSet

_KEY = "postbox.has_events"
_COMMITTED = "postbox.has_committed"

# The sessions' transactions whose first action was a call of postbox.
begun_by_postbox: WeakSet[Any] = WeakSet()


def watch_commits() -> None:
    """SQLAlchemy does not record whether a session has committed, so this must run before that commit."""
    if "sqlalchemy.orm" in sys.modules:
        _listen()


def has_committed(session: Any) -> bool:
    return _COMMITTED in session.info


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
    event.listen(Session, "after_commit", _note_commit)
    event.listen(Session, "after_rollback", _forget)
    event.listen(Session, "after_transaction_end", _report)


def _note_commit(session: Any) -> None:
    session.info[_COMMITTED] = True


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
