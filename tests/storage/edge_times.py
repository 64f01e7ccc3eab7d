"""Draws times and bounds for a shard, a third of them where an error of one tick changes a result."""

from __future__ import annotations

import random
from collections.abc import Sequence

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.storage.chunk import summary_writer

EDGE_SHARE = 1 / 3
# A store does not know the bounds of its partitions. Most times are in this range, which stands in for one.
PARTITION = range(60)
TICKS_PER_SECOND = 1_000


def around(edge: int) -> list[int]:
    """Return an edge and its two neighbors in ascending order, as far as they are valid times."""
    return [time for time in (edge - 1, edge, edge + 1) if INT64_MIN <= time <= INT64_MAX]


def _fixed_edge(rng: random.Random) -> int:
    """Return an edge of the partition, or of a bucket of the summaries."""
    lengths = [seconds * TICKS_PER_SECOND // summary_writer.BUCKET_DIVISOR for seconds in summary_writer.BUCKET_SECONDS]
    length = rng.choice([len(PARTITION), *(length for length in lengths if 1 < length < len(PARTITION))])
    return rng.randrange(0, PARTITION.stop + 1, length)


class EdgeTimes:
    """A source of random times that remembers the bounds of a shard's writes, deletions and expiries."""

    def __init__(self) -> None:
        self._written: list[tuple[int, int]] = []  # the first and last time of each block
        self._deleted: list[int] = []

    def record_write(self, times: Sequence[int]) -> None:
        if times:
            self._written.append((min(times), max(times)))

    def record_deletion(self, low: int, high: int) -> None:
        self._deleted += [bound for bound in (low, high) if INT64_MIN < bound < INT64_MAX]

    def written_span(self, rng: random.Random) -> tuple[int, int]:
        """Return the first and last time of some consecutive writes, which may form a run, a memtable or a file."""
        end = rng.choice([len(self._written), rng.randint(1, len(self._written))])
        firsts, lasts = zip(*self._written[rng.choice([0, end - 1, rng.randrange(end)]) : end], strict=True)
        return min(firsts), max(lasts)

    def edge(self, rng: random.Random) -> int:
        edges = [_fixed_edge(rng)]
        if self._written:
            edges += self.written_span(rng)
        if self._deleted:
            edges.append(rng.choice(self._deleted))
        return rng.choice(edges)

    def time(self, rng: random.Random, ordinary: Sequence[int] = PARTITION) -> int:
        """Return a time at or next to an edge, or else one of the ordinary times."""
        return rng.choice(around(self.edge(rng)) if rng.random() < EDGE_SHARE else ordinary)

    def bounds(self, rng: random.Random, ordinary: Sequence[int] = PARTITION) -> tuple[int, int]:
        """Return the inclusive bounds of a range. Some ranges are open at one end, or hold a single time."""
        first, second = self.time(rng, ordinary), self.time(rng, ordinary)
        (second,) = rng.choices([second, first, INT64_MIN, INT64_MAX], weights=[7, 1, 1, 1])
        return min(first, second), max(first, second)
