"""Predicts how long a query will run from earlier ones of the same shape, which dashboards repeat."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import NamedTuple

from iotdb_cluster.common.cache import Cache

SHAPES_MAX = 1_000
SHORTEST_KEPT_MS = 60_000  # a longer run replaces the shortest one after this time


class _Run(NamedTuple):
    duration_ms: float
    ended_ms: float


class QueryCosts:
    """The shortest recent run of each shape of query, by `statement_key`.

    Longer runs may have been slowed by other load, or have read a longer time range. Taking a costly query for a cheap
    one only wastes a short attempt, whereas the opposite mistake makes a panel wait for the whole queue.
    """

    def __init__(self, monotonic_ms: Callable[[], float]) -> None:
        self._monotonic_ms = monotonic_ms
        self._shortest = Cache[Hashable, _Run]("query_costs", entries_max=SHAPES_MAX)

    def expected_ms(self, key: Hashable) -> float:
        """Return the time that a query is expected to run until its first rows, or 0 if its shape is new."""
        shortest = self._shortest.get(key)
        return 0.0 if shortest is None else shortest.duration_ms

    def record(self, key: Hashable, duration_ms: float) -> bool:
        """Record a run, and return whether its duration is now the expected one."""
        now_ms = self._monotonic_ms()
        shortest = self._shortest.get(key)
        if shortest and duration_ms > shortest.duration_ms and now_ms - shortest.ended_ms < SHORTEST_KEPT_MS:
            return False
        self._shortest.put(key, _Run(duration_ms, now_ms))
        return True
