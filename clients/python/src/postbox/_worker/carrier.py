"""Carries a handler's error through context managers that would mishandle it.

contextlib assigns to an error's `__traceback__`, which a frozen dataclass refuses. psycopg commits after an error that
is false, such as an empty collection of problems.
"""

from collections.abc import Awaitable


class Carrier(Exception):
    def __init__(self, error: Exception) -> None:
        super().__init__("a handler has failed")
        self.error = error


def needs_carrier(error: Exception) -> bool:
    try:
        error.__traceback__ = error.__traceback__
        return error.__class__ is not type(error) or not error
    except Exception:
        return True


async def unwrapped(step: Awaitable[None]) -> None:
    """Raises the handler's own error in place of its carrier."""
    try:
        return await step
    except Carrier as carrier:
        error = carrier.error

    raise error  # outside the `except`, so that it keeps its own context
