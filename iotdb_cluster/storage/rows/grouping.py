"""Decides which series share a time column in a file, and which devices share a multi-device group."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from iotdb_cluster.common.value_types import DataType

SeriesKey = tuple[str, DataType]  # (measurement, type)

SPARSE_FACTOR = 3  # series share a time column only if at least one in this many cells has a value
SMALL_GROUP_DEVICES = 64  # fewer devices cost less as nulls in another group than as a group of their own
CLUSTERS_TRIED_MAX = 32


def cluster_series_sets(
    members: Sequence[tuple[Collection[SeriesKey], int]],
) -> list[tuple[list[SeriesKey], list[int]]]:
    """Cluster similar sets of series, so that their devices can be stored in the same columns.

    Each member is (series, number of devices that have them). Returns the series and member indexes of each cluster. A
    member uses at least half of its cluster's columns, and three quarters if it has many devices.
    """
    columns: list[set[SeriesKey]] = []
    widths_max: list[float] = []
    indexes: list[list[int]] = []
    by_key: dict[SeriesKey, list[int]] = {}
    for index in sorted(range(len(members)), key=lambda index: (-members[index][1], -len(members[index][0]))):
        keys, devices = members[index]
        width_max = len(keys) * (2 if devices < SMALL_GROUP_DEVICES else 4 / 3)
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
        widths_max[cluster] = min(widths_max[cluster], 2 * len(keys))
        indexes[cluster].append(index)
    return [(sorted(keys), numbers) for keys, numbers in zip(columns, indexes, strict=True)]


def time_column_groups(parts: Sequence[tuple[Collection[SeriesKey], int, int]]) -> Iterator[list[SeriesKey]]:
    """Divide a device's series into groups that will each share a time column.

    `parts` are the (series, rows, cells) that are stored together now. Parts with a series in common form one group. If
    that group would be mostly nulls, each of its series gets its own group.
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
        if rows * len(union) <= SPARSE_FACTOR * cells:
            yield union
        else:
            for key in union:
                yield [key]
