"""Learns from the clients that have left how long the others will wait, since requests do not say so.

A queue in order of arrival that is longer than that starts each request just before its client leaves, and so completes
none. It stays useful by passing over the requests that would end too late. Such a request costs nothing if its client
does leave, and is next in line if not.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable

SAMPLES_MAX = 32  # of departures, and of durations
REMEMBERED_MS = 60_000  # older departures do not count
AGREEING_MIN = 2  # departures at a similar age that indicate a timeout, ...
AGREEING_SHARE = 0.25  # ... and their share of all departures
DURATION_MARGIN = 1.5  # times a long duration
JITTER_MS = 100  # between a client's timer and the age that the server sees


class Patience:
    """The ages at which clients have abandoned the requests of one queue, and how long its requests run."""

    def __init__(self, monotonic_ms: Callable[[], float]) -> None:
        self._monotonic_ms = monotonic_ms
        self._departures = deque[tuple[float, float]](maxlen=SAMPLES_MAX)  # (time, age of the request)
        self._durations_ms = deque[float](maxlen=SAMPLES_MAX)

    def record_departure(self, age_ms: float) -> None:
        """Record that a client has stopped waiting for a request of this age."""
        self._departures.append((self._monotonic_ms(), age_ms))

    def record_duration(self, duration_ms: float) -> None:
        """Record how long a request has run, without its time in the queue."""
        self._durations_ms.append(duration_ms)

    def duration_ms(self, quantile: float) -> float:
        """Return a quantile below 1 of the recent durations, or 0 if there are none."""
        durations_ms = sorted(self._durations_ms)
        return durations_ms[int(quantile * len(durations_ms))] if durations_ms else 0.0

    def lateness_test(self) -> Callable[[float], bool]:
        """Return a test whether the client of a request that arrived at some time would leave while it runs.

        The test is valid for the present moment.
        """
        now_ms = self._monotonic_ms()
        ages_ms = sorted(age_ms for left_ms, age_ms in self._departures if now_ms - left_ms < REMEMBERED_MS)
        if len(ages_ms) < AGREEING_MIN:
            return lambda _: False
        agreeing_min = max(AGREEING_MIN, AGREEING_SHARE * len(ages_ms))
        needed_ms = DURATION_MARGIN * self.duration_ms(0.9) + JITTER_MS

        def is_late(arrived_ms: float) -> bool:
            age_ms = now_ms - arrived_ms
            return bisect_right(ages_ms, age_ms + needed_ms) - bisect_left(ages_ms, age_ms - JITTER_MS) >= agreeing_min

        return is_late
