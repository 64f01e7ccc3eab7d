"""The clock that a node's components read: the machine's clock, unless that disagrees with the cluster's."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from iotdb_cluster.meta.grace import STEP_MS_MIN, ExpiryGrace
from iotdb_cluster.runtime.world import Clock

SKEW_MS_MAX = 2_000  # a machine's clock is used while it is this close to the cluster's


class ClusterClock:
    """A `Clock` whose wall time follows the cluster. `ClockKeeper` adjusts it.

    The cluster's time advances with the elapsed time, so a step of the machine's clock has no effect until the other
    nodes confirm it. `confirmed` is set once the time has been compared with a majority of the nodes.
    """

    def __init__(self, machine: Clock) -> None:
        self.machine = machine
        self.confirmed = asyncio.Event()
        self._offset_ms: float | None = None  # the cluster's time minus the elapsed time; None without other nodes
        self._grace_sequence = 0
        self._grace_seen_ms = machine.monotonic_ms()

    def monotonic_ms(self) -> float:
        return self.machine.monotonic_ms()

    def elapsed_ms(self) -> float:
        return self.machine.elapsed_ms()

    def wall_ms(self) -> int:
        return self.wall_ns() // 1_000_000

    def wall_ns(self) -> int:
        wall_ns, offset_ms = self.machine.wall_ns(), self._offset_ms
        if offset_ms is None:
            return wall_ns
        expected_ms = self.machine.elapsed_ms() + offset_ms
        return wall_ns if abs(wall_ns // 1_000_000 - expected_ms) <= SKEW_MS_MAX else int(expected_ms * 1_000_000)

    @property
    def error_ms(self) -> int:
        """How far the machine's clock is ahead of the cluster's; 0 while it is in use."""
        error_ms = self.machine.wall_ms() - self.wall_ms()
        return error_ms if abs(error_ms) > SKEW_MS_MAX // 2 else 0

    def follow(self, now_ms: float | None) -> None:
        """Set the cluster's time. With None, the machine's clock is used whatever it shows."""
        self._offset_ms = None if now_ms is None else now_ms - self.machine.elapsed_ms()

    # --- the trusted time ---------------------------------------------------------------------------------------------

    def since_advance_ms(self, grace: ExpiryGrace) -> float:
        """Return how long this process has known the last `ExpiryGrace.advance`. Call this when one is applied."""
        now_ms = self.machine.monotonic_ms()
        if grace.sequence != self._grace_sequence:
            self._grace_sequence = grace.sequence
            self._grace_seen_ms = now_ms
        return now_ms - self._grace_seen_ms

    def trusted_ms(self, grace: ExpiryGrace) -> int | None:
        """Return the time without the steps that are in their grace period, or None if none is recorded."""
        return None if grace.trusted_ms is None else grace.trusted_ms + int(self.since_advance_ms(grace))

    def without_steps(self, grace: ExpiryGrace, now_ms: int) -> int:
        """Return `now_ms`, or the trusted time if the clock has stepped ahead of that."""
        trusted_ms = self.trusted_ms(grace)
        return now_ms if trusted_ms is None or now_ms <= trusted_ms + STEP_MS_MIN else trusted_ms


def median_time(clocks_ms: Collection[float], reference_ms: float) -> float:
    """Return the median of some clocks. Of two middle ones, return the one that is closer to `reference_ms`."""
    ordered = sorted(clocks_ms)
    middle = ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2]
    return min(middle, key=lambda clock_ms: abs(clock_ms - reference_ms))
