"""Tells the stages of a write that a port has held it back, to start it in the same turn as others.

Such a write must neither start alone nor wait for another round, and its time of arrival is in the past.
"""

from __future__ import annotations

from collections.abc import Awaitable
from contextvars import ContextVar
from dataclasses import dataclass

HELD_NS_MAX = 1_000_000_000  # a longer wait, as after a stall of the process, counts as this one


@dataclass(slots=True)
class _Hold:
    duration_ns: int


_current_hold = ContextVar[_Hold | None]("held_write", default=None)


async def run_held[T](write: Awaitable[T], duration_ns: int) -> T:
    """Await a write that has been held back for `duration_ns`."""
    hold = _Hold(min(duration_ns, HELD_NS_MAX))
    _current_hold.set(hold)
    try:
        return await write
    finally:
        hold.duration_ns = 0  # also for the tasks that have inherited the context, and outlive the write


def held_ns() -> int:
    """Return how long the current task's write was held back, or 0 if it was not."""
    hold = _current_hold.get()
    return 0 if hold is None else hold.duration_ns
