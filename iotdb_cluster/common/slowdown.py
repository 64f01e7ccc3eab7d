"""Measures how much slower than usual client requests are, so that background transfers can yield to them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import chain

from iotdb_cluster.common.histogram import Durations

WINDOW_SAMPLES_MAX = 10_000  # only the newest requests of a window are kept
RATED_SAMPLES_MAX = 200  # evenly spaced requests that represent a window
BASELINE_SAMPLES_MIN = 5
BASELINE_WINDOWS = 6  # the baseline consists of this many windows that had requests
QUANTILES = (0.5, 0.95)
NOISE_MS = 0.5  # added to each quantile, because clients do not notice smaller differences
SLOWDOWN_MAX = 3.0  # limits the effect of a single stall, such as a fence or an election


def _quantiles(samples: Iterable[float]) -> list[float]:
    ordered = sorted(samples)
    return [ordered[int(quantile * len(ordered))] + NOISE_MS for quantile in QUANTILES]


class ClientLatencies(Durations):
    """A histogram of one kind of client request that also compares consecutive time windows with a baseline."""

    __slots__ = ("_baseline", "_previous", "_window")

    def __init__(self) -> None:
        super().__init__()
        self._window: deque[float] = deque(maxlen=WINDOW_SAMPLES_MAX)
        self._previous: list[float] = []  # held back for one window, since news of a transfer arrives that late
        self._baseline: deque[list[float]] = deque(maxlen=BASELINE_WINDOWS)

    def add(self, duration_ms: float) -> None:
        Durations.add(self, duration_ms)
        self._window.append(duration_ms)

    def end_window(self, *, disturbed: bool) -> tuple[int, float]:
        """Return the number of requests since the last call, and their latency as a multiple of the baseline.

        The baseline comes from windows that no transfer has `disturbed`. Without one, the slowdown is the maximum.
        """
        count = len(self._window)
        samples = list(self._window)[:: count // RATED_SAMPLES_MAX + 1]
        self._window.clear()
        if disturbed:
            self._previous = []
        else:
            if self._previous:
                self._baseline.append(self._previous)
            self._previous = samples
        if not samples:
            return 0, 1.0
        baseline = list(chain.from_iterable(self._baseline))
        if len(baseline) < BASELINE_SAMPLES_MIN:
            return count, SLOWDOWN_MAX
        ratios = (now / usual for now, usual in zip(_quantiles(samples), _quantiles(baseline), strict=True))
        # A window may have few requests, and the larger of two noisy ratios would overstate the slowdown.
        return count, sum(min(SLOWDOWN_MAX, ratio) for ratio in ratios) / len(QUANTILES)
