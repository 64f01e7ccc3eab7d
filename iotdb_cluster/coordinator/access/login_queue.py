"""The queue in which the logins of one user and address wait for their password check."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable

RELEASED_PER_TURN = 128  # logins in one iteration of the event loop


class LoginQueue:
    """A first-in, first-out semaphore for password checks. A waiting login may turn out not to need a permit.

    Such a waiter still passes only at the head of the queue and while a permit is free, so a correct guess succeeds no
    earlier than a wrong one is checked. But thousands of devices with one password pass in a few loop iterations.
    """

    def __init__(self, permits: int) -> None:
        self._free = permits
        self._waiters = OrderedDict[asyncio.Future[bool], Callable[[], bool]]()

    async def enter(self, needs_permit: Callable[[], bool]) -> bool:
        """Wait for the caller's turn. Return whether it holds a permit, which it must then release."""
        turn: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiters[turn] = needs_permit
        if len(self._waiters) == 1:
            self._advance()
        try:
            return await turn
        except asyncio.CancelledError:
            self._waiters.pop(turn, None)
            if not turn.cancelled() and turn.result():
                self.release()
            raise

    def release(self) -> None:
        self._free += 1
        self._advance()

    def _advance(self) -> None:
        for _ in range(RELEASED_PER_TURN):
            if not (self._free and self._waiters):
                return
            turn, needs_permit = self._waiters.popitem(last=False)
            if not turn.cancelled():
                turn.set_result(takes_permit := needs_permit())
                self._free -= takes_permit
        asyncio.get_running_loop().call_soon(self._advance)
