"""Latency histograms. Recording a sample takes a fraction of a microsecond."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable

BOUNDS_MS = (0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 30_000)


class Durations:
    """A histogram of durations. Not thread-safe.

    `counts[i]` is the number of samples above `BOUNDS_MS[i - 1]` and up to `BOUNDS_MS[i]`; `total_ms` is the sum of all
    samples.
    """

    __slots__ = ("counts", "total_ms")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_MS) + 1)
        self.total_ms = 0.0

    def add(self, duration_ms: float) -> None:
        self.counts[bisect_left(BOUNDS_MS, duration_ms)] += 1
        self.total_ms += duration_ms

    @property
    def count(self) -> int:
        return sum(self.counts)


class Stopwatch(Durations):
    """A histogram that records the duration of each `with` block, unless the block raises an exception."""

    __slots__ = ("_began_ms", "now_ms")

    def __init__(self, now_ms: Callable[[], float] = lambda: 0.0) -> None:
        super().__init__()
        self.now_ms = now_ms
        self._began_ms = 0.0

    def __enter__(self) -> None:
        self._began_ms = self.now_ms()

    def __exit__(self, failure: object, *_: object) -> None:
        if failure is None:
            self.add(self.now_ms() - self._began_ms)
