"""Computes and caches device totals for multi-device groups whose stored totals are missing or include deleted rows."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from iotdb_cluster.common.columns import Array, offsets_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup
from iotdb_cluster.storage.chunk.multi_device_statistics import column_totals
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.sources import ScanSource
from iotdb_cluster.storage.rows.device_set import group_starts
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.statistics.blocks import BLOCK

DEVICE_SHARE_MIN = tunable(1 / 4, tests=(0, 2))  # a query for fewer of a group's devices reads their rows
DEVICE_ROWS_MIN = tunable(12, tests=(1,))  # with fewer rows per device, the totals are about as large as the values
GROUP_ROWS_MIN = tunable(4_096, tests=(1,))
TOTALS_MAX = 1 << 16  # devices times columns that one query caches for a group
ROWS_PER_STEP = tunable(1 << 16, tests=(8,))

_REQUESTED = np.zeros(0, BLOCK)  # the cache entry of a column that has been requested once


def computed_totals(located: LocatedDevices, wanted: Sequence[SeriesKey]) -> list[Array] | None:
    """Return each column's BLOCK records for the live rows of some devices, or None if the rows should be read.

    Computing totals costs more than one aggregation, so it is done only when the columns are requested again.
    """
    source, group = located.source, located.source.device_set
    if not isinstance(group, MultiDeviceGroup) or not _is_worth_computing(located, wanted):
        return None
    if source.deletions or source.spans is not None or source.kept_rows is not None:
        return None  # the cache keys do not describe these restrictions
    cache, deletions = group.pages.cache, None if source.live is None else source.live.digest
    keys = [(group.pages.path, "computed totals", group.number, column, deletions) for column in wanted]
    totals = cache.get_many(keys)
    if new := [(key, _REQUESTED) for key, blocks in zip(keys, totals, strict=True) if blocks is None]:
        cache.put(new, ENTRY_BYTES)
        return None
    for number, key in enumerate(keys):
        if totals[number] is _REQUESTED:
            totals[number] = _compute(source, group, wanted[number])
            cache.put([(key, totals[number])], totals[number].nbytes + ENTRY_BYTES)
    return [blocks.take(located.indexes) for blocks in totals]


def _is_worth_computing(located: LocatedDevices, wanted: Sequence[SeriesKey]) -> bool:
    devices, rows = len(located.source.device_set.devices), located.source.device_set.starts.item(-1)
    return (
        len(located.indexes) >= DEVICE_SHARE_MIN * devices
        and rows >= max(GROUP_ROWS_MIN, DEVICE_ROWS_MIN * devices)
        and devices * len(wanted) <= TOTALS_MAX
        and all(kind is not DataType.TEXT for _, kind in wanted)
    )


def _compute(source: ScanSource, group: MultiDeviceGroup, column: SeriesKey) -> Array:
    """Return a column's totals for all devices of a group."""
    blocks = np.zeros(len(group.devices), BLOCK)
    with group.sequential(cached=False):
        for begin, end in interruptible(pairwise(group_starts(group.starts[:-1] // ROWS_PER_STEP).tolist())):
            indexes = np.arange(begin, end)
            if (piece := source.read(indexes, indexes, [column], group.first_time, group.last_time)) is not None:
                blocks[piece.positions] = column_totals(piece.columns[0], piece.times, offsets_of(piece.counts))
    return blocks
