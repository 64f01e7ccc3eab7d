"""An edge's estimate of its center's clock, by which the center expires rows and judges the link's lag."""

from __future__ import annotations

from iotdb_cluster.runtime.world import Clock


class CenterClock:
    """Extrapolates the last time that the center has stated. A step of the edge's wall clock does not affect that."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._offset_ms: float | None = None  # from the edge's monotonic clock
        self.edge_lead_ms = 0  # by which the edge's wall clock was ahead at that time

    def record(self, center_ms: int) -> None:
        self._offset_ms = center_ms - self._clock.monotonic_ms()
        self.edge_lead_ms = self._clock.wall_ms() - center_ms

    def now_ms(self) -> int | None:
        """Return a time that the center's clock has reached, or None if its messages do not state the time."""
        return None if self._offset_ms is None else int(self._clock.monotonic_ms() + self._offset_ms)
