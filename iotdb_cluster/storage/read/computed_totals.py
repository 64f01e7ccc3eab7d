"""Computes and caches the total of each device, for sources whose summaries are missing or include deleted rows."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from iotdb_cluster.common.columns import offsets_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.multi_device_reader import ENTRY_BYTES, MultiDeviceGroup
from iotdb_cluster.storage.chunk.summary_writer import segment_states
from iotdb_cluster.storage.read.deletion_masks import with_deletion_mask
from iotdb_cluster.storage.read.selection import LocatedDevices
from iotdb_cluster.storage.read.sources import ScanSource
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.statistics.states import (
    Needs,
    Partials,
    States,
    concat_states,
    dense,
    merge_states,
    state_kind,
    stored_needs,
)

DEVICE_SHARE_MIN = tunable(1 / 4, tests=(0, 2))  # a query for fewer of a source's devices reads their rows
DEVICE_ROWS_MIN = tunable(12, tiny_pages=1)  # with fewer rows per device, the totals are about as large as the values
SOURCE_ROWS_MIN = tunable(4_096, tiny_pages=1)
TOTALS_MAX = 1 << 16  # devices times columns that one query caches for a source, ...
QUERY_TOTALS_MAX = 1 << 19  # ... and for all sources, so that they do not evict each other before their next use
TOTAL_BYTES = 72
RUN_COLUMNS_MAX = 16  # a run keeps few indexes
ROWS_PER_STEP = tunable(1 << 16, tiny_pages=8)

_REQUESTED = object()  # the cache entry of a column that has been requested once


class ComputedTotals:
    """Supplies the totals of one aggregation. They cost more than its rows, so only a repeated request gets them."""

    def __init__(self, wanted: Sequence[SeriesKey]) -> None:
        self._wanted = wanted
        self._available = QUERY_TOTALS_MAX

    def of(self, located: LocatedDevices) -> dict[SeriesKey, Partials] | None:
        """Return the states of all devices of a source in each column, or None if its rows should be read."""
        rows = located.source.device_set
        if not self._are_worthwhile(located):
            return None
        source = with_deletion_mask(located, self._wanted).source
        if source.deletions or source.spans is not None or source.limit is not None or not source.distinct:
            return None  # the cache keys do not describe these restrictions
        self._available -= rows.device_count * len(self._wanted)
        deletions = None if source.live is None else source.live.digest
        totals = {key: rows.cached_index(("totals", key, deletions)) for key in self._wanted if key in rows.keys}
        if new := [key for key, states in totals.items() if states is None]:
            for key in new:
                rows.cache_index(("totals", key, deletions), _REQUESTED, ENTRY_BYTES)
            return None
        for key, states in totals.items():
            if states is _REQUESTED:
                totals[key] = _compute(source, key)
                size = TOTAL_BYTES * rows.device_count + 4 * ENTRY_BYTES
                rows.cache_index(("totals", key, deletions), totals[key], size)
        return totals

    def _are_worthwhile(self, located: LocatedDevices) -> bool:
        rows = located.source.device_set
        return (
            len(located.indexes) >= DEVICE_SHARE_MIN * rows.device_count
            and rows.row_count >= max(SOURCE_ROWS_MIN, DEVICE_ROWS_MIN * rows.device_count)
            and rows.device_count * len(self._wanted) <= min(TOTALS_MAX, self._available)
            and (isinstance(rows, MultiDeviceGroup) or len(self._wanted) <= RUN_COLUMNS_MAX)
            and all(stored_needs(kind) is not Needs.COUNT for _, kind in self._wanted)
        )


def _compute(source: ScanSource, key: SeriesKey) -> Partials:
    rows = source.device_set
    pieces = []
    with source.sequential(cached=False):
        for begin, end in interruptible(pairwise([*range(0, rows.row_count, ROWS_PER_STEP), rows.row_count])):
            indexes = np.arange(rows.starts.searchsorted(begin, "right") - 1, rows.starts.searchsorted(end))
            step = source.within(np.array([begin]), np.array([end]))
            piece = step.read(indexes, indexes, [key], rows.first_time, rows.last_time)
            if piece is not None and (column := piece.columns[0]) is not None:
                states = segment_states(column, piece.times, offsets_of(piece.counts))
                pieces.append(States(piece.positions[states.keys], states.partials))
    merged = merge_states(concat_states(pieces)) if pieces else None
    return dense(merged, state_kind(key[1], stored_needs(key[1])), 0, rows.device_count)
