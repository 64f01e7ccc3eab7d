"""Lets other tasks run during long work that must stay on the event loop. A turn is one iteration of that loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from itertools import islice

ITEMS_PER_TURN = 250  # suits items that cost as much as parsing or checking a series


def next_turn() -> Awaitable[None]:
    """Suspend the caller until all other tasks that are ready have run."""
    return asyncio.sleep(0)


class TurnBudget:
    """Counts the work of a loop, and waits for the next turn whenever `per_turn` units have been spent."""

    __slots__ = ("_per_turn", "_spent")

    def __init__(self, per_turn: int) -> None:
        self._per_turn = per_turn
        self._spent = 0

    async def spend(self, units: int = 1) -> None:
        self._spent += units
        if self._spent >= self._per_turn:
            self._spent = 0
            await next_turn()


class TurnGate:
    """Admits tasks to short work on the event loop in their order of arrival, for about `per_turn_ms` in each turn."""

    def __init__(self, monotonic_ms: Callable[[], float], per_turn_ms: float) -> None:
        self._monotonic_ms = monotonic_ms
        self._per_turn_ms = per_turn_ms
        self._spent_ms = 0.0
        self._lock = asyncio.Lock()

    async def run[*Args, T](self, work: Callable[[*Args], T], *args: *Args) -> T:
        await self._lock.acquire()
        began_ms = self._monotonic_ms()
        try:
            return work(*args)
        finally:
            self._spent_ms += self._monotonic_ms() - began_ms
            if self._spent_ms < self._per_turn_ms:
                self._lock.release()
            else:
                self._spent_ms = 0.0
                asyncio.get_running_loop().call_soon(self._lock.release)


async def paced[T](items: Iterable[T], per_turn: int = ITEMS_PER_TURN) -> AsyncIterator[T]:
    """Yield the items, and wait for the next turn after every `per_turn` of them."""
    for count, item in enumerate(items, 1):
        yield item
        if count % per_turn == 0:
            await next_turn()


async def paced_batches[T](items: Iterable[T], per_turn: int) -> AsyncIterator[list[T]]:
    """Yield the items in lists of `per_turn`, and wait for the next turn after each full list."""
    remaining = iter(items)
    while batch := list(islice(remaining, per_turn)):
        yield batch
        if len(batch) == per_turn:
            await next_turn()
