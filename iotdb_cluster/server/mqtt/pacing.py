"""Holds the messages of devices that publish now and then until the next tick, so that they share a commit.

Group commit only combines writes that overlap. A hundred independent messages per second hardly ever do.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Protocol

TICK_NS = 100_000_000
PAUSE_S_MIN = 0.75  # longer than a round trip by satellite, and shorter than the pause of a device that sends at 1 Hz
HELD_MESSAGES_MAX = 50  # the node converts them in one turn


class Clock(Protocol):
    """The node's clock as the MQTT port uses it."""

    def monotonic_ms(self) -> float: ...
    def wall_ns(self) -> int: ...


class Ticks:
    """The held messages of a port. `clock()` returns the node's clock, or None while the node does not serve."""

    def __init__(self, clock: Callable[[], Clock | None]) -> None:
        self._clock = clock
        self._waiters: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._previous_ms = -math.inf  # arrival of the latest occasional message

    async def hold(self, waiter: asyncio.Future[None]) -> int:
        """Wait for the next tick, or until someone else completes `waiter`. Return the duration in ns."""
        if (clock := self._clock()) is None:
            return 0
        arrived_ms = clock.monotonic_ms()
        is_alone = arrived_ms - self._previous_ms >= 1000 * PAUSE_S_MIN
        self._previous_ms = arrived_ms
        if is_alone:
            return 0

        if len(self._waiters) == HELD_MESSAGES_MAX:
            self._release()
        if self._timer is None:
            # By the wall clock, all nodes tick together, and their entries can share syncs and Raft messages.
            self._timer = waiter.get_loop().call_later((TICK_NS - clock.wall_ns() % TICK_NS) / 1e9, self._release)
        self._waiters.append(waiter)
        await waiter
        return max(1, round((clock.monotonic_ms() - arrived_ms) * 1e6))

    def _release(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._waiters.clear()


class Pace:
    """The rhythm of one connection, which decides whether its next message may be held.

    A message is *isolated* if it arrives by itself, as the connection's first one or after a pause. It is held only if
    the previous one was isolated too, because a device that has sent a burst is probably starting another.
    """

    __slots__ = ("_ticks", "_waiter", "_was_isolated", "_written_s")

    def __init__(self, ticks: Ticks) -> None:
        self._ticks = ticks
        self._waiter: asyncio.Future[None] | None = None
        self._was_isolated = False
        self._written_s = -math.inf

    def begin_write(self, now_s: float, *, is_single: bool) -> bool:
        """Record the arrival of messages, and return whether the caller should `hold` them."""
        was_isolated = self._was_isolated
        self._was_isolated = is_single and now_s - self._written_s >= PAUSE_S_MIN
        return was_isolated and self._was_isolated

    def end_write(self, now_s: float) -> None:
        """Start the pause. The time that a client waits for its acknowledgement is no part of it."""
        self._written_s = now_s

    async def hold(self) -> int:
        """Wait for the next tick or for `release`, and return the duration in ns."""
        self._waiter = asyncio.get_running_loop().create_future()
        try:
            return await self._ticks.hold(self._waiter)
        finally:
            self._waiter = None

    def release(self) -> None:
        """End the wait of the held message, if there is one."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
