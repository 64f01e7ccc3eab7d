"""The request that every read of many devices takes."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import KW_ONLY, dataclass, field

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.read.value_bounds import ValueBounds
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

# Times and values that a scan holds at a time; 8 bytes of strings count as a value.
SLICE_CELLS = tunable(1 << 19, tests=(64, 512))


@dataclass(slots=True)
class ShardRead:
    """Selects the live points with low <= time <= high of some devices and columns.

    The fields after `counters` are hints. They permit a cheaper result, and a read may ignore them.
    """

    readers: Sequence[SnapshotReader]  # shards with disjoint times, in ascending order
    devices: Sequence[str]  # distinct; sorted ones are read fastest
    wanted: Sequence[SeriesKey]
    low: int = INT64_MIN
    high: int = INT64_MAX
    _: KW_ONLY
    # Reads all devices in place of `devices`, at arbitrary positions. Only `scan_shards` and `summarize_shards` can.
    every_device: bool = False
    slice_cells: int = field(default_factory=lambda: SLICE_CELLS)
    counters: ScanCounters = field(default_factory=ScanCounters)
    presence_only: Collection[int] = ()  # the numbers of the columns of which only the nulls matter
    bounds: Sequence[ValueBounds] = ()  # rows outside any of them may be left out
    with_times: bool = True  # otherwise the times of unordered rows may be meaningless
    # The caller works on the codes of strings that have a dictionary, so they take less room, and need no filtering.
    takes_codes: bool = False
    keeps_sparse: bool = False  # columns that are mostly null may stay sparse, and their nulls take no room in a slice
