"""Draws the times of rows and the bounds of statements. A third of them lie at an edge, or a millisecond beside it.

The cutoff of a TTL advances with the clock. So that it passes no row during a run, past rows lie only around the start
of an hour, and a TTL ends in the empty time between them:

    11:56 .. 12:00 .. 12:15      12:16 ->                 12:56 .. 13:00 .. 13:15
    expired rows                 the cutoff               live rows
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from random import Random
from typing import NamedTuple

MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
WEEK = 7 * DAY
FILLED_BEFORE = 4 * MINUTE
FILLED_AFTER = 15 * MINUTE
EDGE_SHARE = 1 / 3
REMEMBERED_MAX = 12


class Windows(NamedTuple):
    """Time ranges of equal length, such as the windows of a view or the partitions of a cluster."""

    length: int
    origin: int = 0

    def start(self, time: int) -> int:
        return time - (time - self.origin) % self.length

    def first_start_from(self, time: int) -> int:
        return self.start(time + self.length - 1)


HOURS = Windows(HOUR)
FILLED_STARTS = Windows(HOUR, -FILLED_BEFORE)
TTL_EDGES = (FILLED_STARTS, Windows(HOUR, FILLED_AFTER))


def cutoff_before(hour: int) -> int:
    """Return where a TTL must end so that the rows around the start of an hour are the oldest live ones."""
    return hour - HOUR + FILLED_AFTER + MINUTE


def parse_time(text: str) -> int:
    """Return the millisecond in which a time lies."""
    return (datetime.fromisoformat(text) - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1)


def is_filled(time: int) -> bool:
    return (time + FILLED_BEFORE) % HOUR <= FILLED_BEFORE + FILLED_AFTER


class Times:
    """Knows the edges of an installation: those of its windows and partitions, and the times of recent statements."""

    def __init__(self, grids: Iterable[Windows]) -> None:
        self.grids = [*grids]
        self._remembered: list[int] = []

    def remember(self, time: int) -> int:
        self._remembered = [*self._remembered[1 - REMEMBERED_MAX :], time]
        return time

    def _edge_near(self, rng: Random, time: int) -> int:
        grid = rng.choice(rng.choice((self.grids, self.grids, self.grids, TTL_EDGES)))
        edges = [grid.start(time), grid.first_start_from(time)]
        if earlier := [each for each in self._remembered if abs(each - time) < 2 * HOUR]:
            edges.append(rng.choice(earlier))
        return rng.choice(edges) + rng.choice((-1, 0, 0, 1))

    def row_time(self, rng: Random, low: int, end: int) -> int:
        """Return a time in [low, end) at which a past row may lie. The range must have an edge of an hour."""
        is_at_edge = rng.random() < EDGE_SHARE
        while True:
            time = rng.randrange(low, end)
            time = self._edge_near(rng, time) if is_at_edge else time
            if low <= time < end and is_filled(time):
                return time

    def bound(self, rng: Random, time: int, distance_max: int = 2 * HOUR) -> int:
        """Return a time for a statement: the given one, or an edge near it. Later rows and statements aim at it."""
        if rng.random() >= EDGE_SHARE:
            return self.remember(time)
        while abs((edge := self._edge_near(rng, time)) - time) > distance_max:
            continue
        return self.remember(edge)
