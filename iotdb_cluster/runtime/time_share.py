"""Limits recurring work to a share of the elapsed time."""

from __future__ import annotations

import math

from iotdb_cluster.runtime.world import Clock


class TimeShare:
    """Says when work may run again. With a share of 0.1, a run of 2 s is followed by a pause of 18 s."""

    def __init__(self, clock: Clock, share: float, pause_ms_min: float = 0, pause_ms_max: float = math.inf) -> None:
        self._clock = clock
        self._share = share
        self._pause_ms_min = pause_ms_min
        self._pause_ms_max = pause_ms_max
        self._due_ms = -math.inf
        self._previous_duration_ms = 0.0

    @property
    def pause_ms(self) -> float:
        """The time until the work may run again."""
        return max(0.0, self._due_ms - self._clock.monotonic_ms())

    @property
    def is_due(self) -> bool:
        return not self.pause_ms

    def charge(self, began_ms: float) -> None:
        """Count a run that has just ended."""
        self._postpone(began_ms, self._clock.monotonic_ms() - began_ms)

    def charge_if_repeated(self, began_ms: float) -> None:
        """Count the shorter of the last two runs, because a single slow one may only have waited for busy workers."""
        duration_ms = self._clock.monotonic_ms() - began_ms
        self._postpone(began_ms, min(duration_ms, self._previous_duration_ms))
        self._previous_duration_ms = duration_ms

    def reset(self) -> None:
        """Forget the earlier runs."""
        self._due_ms = -math.inf
        self._previous_duration_ms = 0.0

    def _postpone(self, began_ms: float, duration_ms: float) -> None:
        now_ms = self._clock.monotonic_ms()
        pause_ms = duration_ms / self._share - (now_ms - began_ms)
        self._due_ms = now_ms + min(max(pause_ms, self._pause_ms_min), self._pause_ms_max)
