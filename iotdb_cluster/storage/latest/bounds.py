"""The time range and direction of a search for latest points."""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.common.columns import Int64Array


class SearchBounds(NamedTuple):
    """An inclusive time range. A search starts at `high`, or at `low` if it looks for the `earliest` point."""

    low: int
    high: int
    earliest: bool

    def score[Times: (int, Int64Array)](self, times: Times) -> Times:
        """Map timestamps to scores, so that the best point has the highest in either direction. Its own inverse."""
        return ~times if self.earliest else times

    def best_score(self, first: int, last: int) -> int:
        """Return the highest score that a point in a time range can have: that of its latest or earliest time."""
        return ~first if self.earliest else last

    @property
    def score_max(self) -> int:
        return self.best_score(self.low, self.high)

    @property
    def score_min(self) -> int:
        return self.best_score(self.high, self.low)
