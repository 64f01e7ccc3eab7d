"""Decides which series share a time column in a file, and which devices share a multi-device group."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType

SeriesKey = tuple[str, DataType]  # (measurement, type)

SPARSE_FACTOR = tunable(3, sparse=1.2)  # series are dense if at least one in this many of their cells has a value
# Up to this many sparse series are read and written faster with a time column each.
NARROW_SERIES_MAX = tunable(32, tests=(3,), sparse=2)
ROW_VALUES_MIN = tunable(1.5, sparse=1.1)  # a shared time column saves nothing if each row has one value
# Fewer devices cost less as nulls in another group than as a group of their own.
SMALL_GROUP_DEVICES = tunable(64, tiny_pages=2)
CLUSTERS_TRIED_MAX = 32


class SharedTimes(NamedTuple):
    """Series that share a time column, and the share of their cells that have a value."""

    keys: Sequence[SeriesKey]
    density: float

    @classmethod
    def of(cls, keys: Sequence[SeriesKey], rows: int, values: int) -> SharedTimes:
        return cls(keys, values / max(1, rows * len(keys)))

    @property
    def is_dense(self) -> bool:
        return self.density * SPARSE_FACTOR >= 1

    @property
    def is_wide_and_sparse(self) -> bool:
        """Whether there are many series, of which each row has several but not most, as on a vehicle's bus."""
        width = len(self.keys)
        return width > NARROW_SERIES_MAX and not self.is_dense and self.density * width >= ROW_VALUES_MIN


def cluster_series_sets(
    members: Sequence[tuple[Collection[SeriesKey], int]],
) -> list[tuple[list[SeriesKey], list[int]]]:
    """Cluster similar sets of series, so that their devices can be stored in the same columns.

    Each member is (series, number of devices that have them). Returns the series and member indexes of each cluster. A
    member uses at least half of its cluster's columns. One with many devices only joins a cluster of which it uses
    three quarters at that time.
    """
    columns: list[set[SeriesKey]] = []
    widths_max: list[float] = []
    indexes: list[list[int]] = []
    by_key: dict[SeriesKey, list[int]] = {}

    # The sets with the most devices are placed first, because nulls in their rows would cost the most.
    for index in sorted(range(len(members)), key=lambda index: (-members[index][1], -len(members[index][0]))):
        keys, devices = members[index]
        width_max = len(keys) * (2 if devices < SMALL_GROUP_DEVICES else 4 / 3)

        # Trying all clusters would take quadratic time. Missing the best one affects only the size of the file.
        related = sorted(filter(None, map(by_key.get, keys)), key=len)[:2]
        fits = []
        for cluster in {cluster for numbers in related for cluster in numbers[-CLUSTERS_TRIED_MAX:]}:
            width = len(columns[cluster].union(keys))
            if width <= min(width_max, widths_max[cluster]):
                fits.append((width - len(columns[cluster]), width, cluster))
        cluster = min(fits)[2] if fits else len(columns)

        if not fits:
            columns.append(set())
            widths_max.append(2 * len(keys))
            indexes.append([])
        for key in keys:
            if key not in columns[cluster]:
                by_key.setdefault(key, []).append(cluster)
        columns[cluster].update(keys)
        # Later members must not widen the cluster so far that this one uses less than half of it.
        widths_max[cluster] = min(widths_max[cluster], 2 * len(keys))
        indexes[cluster].append(index)

    return [(sorted(keys), numbers) for keys, numbers in zip(columns, indexes, strict=True)]


def time_column_groups(parts: Sequence[tuple[Collection[SeriesKey], int, int]]) -> Iterator[SharedTimes]:
    """Divide a device's series into groups that will each share a time column.

    `parts` are the (series, rows, cells) that are stored together now. Parts with a series in common form one group. If
    that group would be mostly nulls, each of its series gets its own group, unless it is wide and sparse.
    """
    group_of: dict[SeriesKey, int] = {}
    members: dict[int, list[int]] = {}
    for number, (keys, _, _) in enumerate(parts):
        overlapping = sorted({group_of[key] for key in keys if key in group_of})
        joined = [number]
        for other in overlapping[1:]:
            joined += members.pop(other)
        target = overlapping[0] if overlapping else number
        members.setdefault(target, []).extend(joined)
        for part in joined:
            group_of.update(dict.fromkeys(parts[part][0], target))
    for numbers in members.values():
        union = list(dict.fromkeys(key for number in sorted(numbers) for key in parts[number][0]))
        rows = sum(parts[number][1] for number in numbers)
        cells = sum(parts[number][2] for number in numbers)
        group = SharedTimes.of(union, rows, cells)
        if group.is_dense or group.is_wide_and_sparse:
            yield group
        else:
            for key in union:
                yield SharedTimes([key], 1.0)
