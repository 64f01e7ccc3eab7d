"""Divides a share of a node's time among recurring jobs."""

from __future__ import annotations

from collections.abc import Iterable


def fair_share(total: float, other_demands: Iterable[float]) -> float:
    """Return the share of time that a job may use, if all together get `total`.

    Jobs that demand less than an equal share get what they demand, and the others divide the rest equally.
    """
    demands = sorted(other_demands, reverse=True)
    while demands and demands[-1] < total / (len(demands) + 1):
        total -= demands.pop()
    return total / (len(demands) + 1)


class SharedClock:
    """Divides elapsed time equally among the jobs that run at once, because they slow each other down.

    A job's time is the difference between the readings that `begin` and `end` return.
    """

    def __init__(self) -> None:
        self._running = 0
        self._changed_ms = 0.0
        self._reading_ms = 0.0

    def begin(self, now_ms: float) -> float:
        return self._advance(now_ms, self._running + 1)

    def end(self, now_ms: float) -> float:
        return self._advance(now_ms, self._running - 1)

    def _advance(self, now_ms: float, running: int) -> float:
        if self._running:
            self._reading_ms += (now_ms - self._changed_ms) / self._running
        self._changed_ms = now_ms
        self._running = running
        return self._reading_ms
