"""Slows a node's periodic checks while it has nothing to do. See docs/design/maintenance.md."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any

from iotdb_cluster.runtime.tasks import completes_within

IDLE_ROUND_MS = 1_000
SHARED_INTERVAL_MS_MAX = 5_000  # a rarer check costs less with its own timer
ACTIVE_ROUNDS = 3  # the node is idle after this many times `IDLE_ROUND_MS` without activity
ACTIVE_CPU_MS = 50  # this much CPU time within `IDLE_ROUND_MS` is activity


class IdleRounds:
    """The shared rounds in which an idle node runs its frequent checks, so that it wakes once for all of them.

    The owner calls `tick` every `tick_ms`, and checks regain their intervals at the first tick after activity.
    """

    def __init__(self, tick_ms: float, cpu_seconds: Callable[[], float]) -> None:
        self._tick_ms = tick_ms
        self._cpu_seconds = cpu_seconds
        self._round_ticks = max(1, int(IDLE_ROUND_MS / tick_ms))
        self._quiet_ticks = 0
        self._cpu_s = cpu_seconds()  # at the last round or activity
        self._next_round: asyncio.Future[None] | None = None

    def tick(self, *, is_active: bool) -> None:
        """Count a tick. `is_active` reports activity other than the use of CPU time."""
        cpu_s = self._cpu_seconds()
        is_active = is_active or 1000 * (cpu_s - self._cpu_s) >= ACTIVE_CPU_MS
        self._quiet_ticks = 0 if is_active else self._quiet_ticks + 1
        if self._quiet_ticks % self._round_ticks == 0:
            self._cpu_s = cpu_s
            if self._next_round is not None:
                self._next_round.set_result(None)
                self._next_round = None

    def covers(self, interval_ms: float) -> bool:
        """Return whether a check with this interval waits for the shared round at present."""
        is_idle = self._quiet_ticks >= ACTIVE_ROUNDS * self._round_ticks
        return is_idle and self._tick_ms <= interval_ms <= SHARED_INTERVAL_MS_MAX

    def next_round(self) -> asyncio.Future[None]:
        """Return a future that the next round or activity completes. It is shared, so it must not be cancelled."""
        if self._next_round is None:
            self._next_round = asyncio.get_running_loop().create_future()
        return self._next_round

    async def pause(self, interval_ms: float, wakeup: asyncio.Event | None = None) -> None:
        """Wait for the interval of a periodic check, on an idle node in whole rounds. `wakeup` ends the wait."""
        if not self.covers(interval_ms):
            await pause(interval_ms, wakeup)
            return
        loop = asyncio.get_running_loop()
        due_s = loop.time() + interval_ms / 1000
        woken: list[asyncio.Future[Any]] = [] if wakeup is None else [loop.create_task(wakeup.wait())]
        try:
            for _ in range(math.ceil(interval_ms / IDLE_ROUND_MS)):
                await asyncio.wait([self.next_round(), *woken], return_when=asyncio.FIRST_COMPLETED)
                if not self.covers(interval_ms):
                    await pause(max(0.0, due_s - loop.time()) * 1000, wakeup)
                    return
        finally:
            for task in woken:
                task.cancel()


async def pause(interval_ms: float, wakeup: asyncio.Event | None = None) -> None:
    """Wait for an interval, or until `wakeup` is set."""
    if wakeup is None:
        await asyncio.sleep(interval_ms / 1000)
    else:
        await completes_within(wakeup.wait(), interval_ms)
