"""Rate limiting in bytes per second."""

from __future__ import annotations

import asyncio

from iotdb_cluster.runtime.world import Clock


class Pacer:
    """A rate limit that several senders share."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._next_ms = 0.0
        self._count = 0

    def take_count(self) -> int:
        """Return the number of bytes since the last call."""
        count, self._count = self._count, 0
        return count

    async def wait(self, size: int, bytes_per_s: float) -> None:
        """Wait until `size` more bytes may be sent."""
        now = self._clock.monotonic_ms()
        self._count += size
        begin = max(now, self._next_ms)
        self._next_ms = begin + 1000 * size / bytes_per_s
        if begin > now:
            await asyncio.sleep((begin - now) / 1000)
