"""Tracks how long the durable log currently takes to make a batch durable."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

SAMPLES_MAX = 5


class SyncLatency:
    """The durations of the latest `with` blocks, each of which writes and syncs one batch."""

    __slots__ = ("_began_ms", "_durations_ms", "_ended_ms", "now_ms")

    def __init__(self) -> None:
        self.now_ms: Callable[[], float] = lambda: 0.0
        self._durations_ms = deque([0.0] * SAMPLES_MAX, SAMPLES_MAX)
        self._began_ms: float | None = None
        self._ended_ms = 0.0

    def __enter__(self) -> None:
        self._began_ms = self.now_ms()

    def __exit__(self, *_: object) -> None:
        self._durations_ms.append(self._pending_ms())
        self._began_ms = None
        self._ended_ms = self.now_ms()

    def _pending_ms(self) -> float:
        return 0.0 if self._began_ms is None else self.now_ms() - self._began_ms

    @property
    def last_ms(self) -> float:
        """The duration of the last finished sync."""
        return self._durations_ms[-1]

    def current_ms(self) -> float:
        """Return the longest of the median sync, the last sync, and the sync that is in progress."""
        return max(sorted(self._durations_ms)[SAMPLES_MAX // 2], self.last_ms, self._pending_ms())

    def idle_ms(self) -> float:
        """Return the time since the last sync ended, or 0 during a sync."""
        return self.now_ms() - self._ended_ms if self._began_ms is None else 0.0
