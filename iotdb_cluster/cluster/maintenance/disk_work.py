"""Runs flushes and checkpoints on workers, and notices if the disk of the data directories stalls."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from iotdb_cluster.runtime.world import World

STALL_MS = 15_000  # much longer than the largest flush takes


class DiskWork:
    """The running jobs that write to the data directories."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._running = 0
        self._progress_ms = 0.0  # when a job last ended, or began while no other was running

    async def run(self, work: Callable[..., object], *args: Any) -> None:
        """Run a job on a worker."""
        if not self._running:
            self._progress_ms = self._world.clock.monotonic_ms()
        self._running += 1
        try:
            await self._world.workers.run(work, *args)
        finally:
            self._running -= 1
            self._progress_ms = self._world.clock.monotonic_ms()

    def stalled_ms(self) -> float:
        """Return for how long none of the running jobs has ended, or 0 if that is less than `STALL_MS`."""
        waited_ms = self._world.clock.monotonic_ms() - self._progress_ms
        return waited_ms if self._running and waited_ms >= STALL_MS else 0.0
