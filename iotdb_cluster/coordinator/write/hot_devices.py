"""Finds the devices that receive the most points. Points are counted only while a client polls the result."""

from __future__ import annotations

import asyncio
from heapq import nlargest

import numpy as np

from iotdb_cluster.common.blocks import Block, Tablet, device_numbers
from iotdb_cluster.common.columns import pick
from iotdb_cluster.common.limits import HOTTEST_DEVICES, HOTTEST_WATCHED_MS
from iotdb_cluster.data.splitting import nulls_in
from iotdb_cluster.runtime.world import Clock

_COUNTED_MAX = 20 * HOTTEST_DEVICES  # beyond this many devices, the less busy half is dropped


class HotDeviceCounter:
    """Counts the points written through this node per device. Callers add points only while `watched` is true."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._points: dict[str, int] = {}
        self._since_ms = 0.0
        self._stop_timer: asyncio.TimerHandle | None = None
        self.watched = False

    def add(self, device: str, points: int) -> None:
        counts = self._points
        counts[device] = counts.get(device, 0) + points
        if len(counts) > _COUNTED_MAX:
            self._points = dict(nlargest(_COUNTED_MAX // 2, counts.items(), key=lambda item: item[1]))

    def add_block(self, block: Block) -> None:
        """Count the points of a block by device. If it has many devices, only the busiest ones are counted."""
        if len(block.devices.names) == 1:
            self.add(block.device, len(block) * len(block.shape) - nulls_in(block))
            return
        names, numbers = device_numbers(block)
        cells = np.full(len(block), len(block.shape))
        for column in (block if isinstance(block, Tablet) else block.to_tablet()).columns:
            if column.valid is not None:
                cells -= ~column.valid
        points = np.bincount(numbers, cells).astype(np.int64)
        busiest = (-points).argsort(kind="stable")[: _COUNTED_MAX // 2]
        for name, count in zip(pick(names, busiest), points[busiest].tolist(), strict=True):
            self.add(name, count)

    def hottest(self) -> tuple[float, list[tuple[str, int]]]:
        """Return the seconds counted since the last call and the busiest devices with their points, then restart."""
        now_ms, busiest = (
            self._clock.monotonic_ms(),
            nlargest(HOTTEST_DEVICES, self._points.items(), key=lambda item: item[1]),
        )
        seconds = (now_ms - self._since_ms) / 1000 if self.watched else 0.0
        self._points, self._since_ms, self.watched = {}, now_ms, True
        if self._stop_timer is not None:
            self._stop_timer.cancel()
        self._stop_timer = asyncio.get_running_loop().call_later(HOTTEST_WATCHED_MS / 1000, self.close)
        return seconds, busiest

    def close(self) -> None:
        if self._stop_timer is not None:
            self._stop_timer.cancel()
        self.watched, self._points = False, {}
