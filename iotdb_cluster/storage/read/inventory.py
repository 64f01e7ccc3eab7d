"""Lists the devices in shards without using the schema, and groups those that have similar columns."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import SPARSE_VALUE_CELLS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.file_names import FileNames
from iotdb_cluster.storage.read.device_scan import MultiDeviceScan, scan_pieces
from iotdb_cluster.storage.read.every_device import locate_every_device
from iotdb_cluster.storage.read.selection import LocatedDevices, ScanSelection
from iotdb_cluster.storage.read.sources import ScanPiece, file_uses, reporting_corruption, scan_sources
from iotdb_cluster.storage.rows.device_names import sorted_union
from iotdb_cluster.storage.rows.device_set import device_shape, group_starts, intersection
from iotdb_cluster.storage.rows.grouping import SeriesKey, SharedTimes, cluster_series_sets, time_column_groups
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

GROUP_SLICE_CELLS = tunable(1 << 20, tiny_pages=90)
# For each column of a wide and sparse group, because each costs Python time in every slice.
SPARSE_SLICE_VALUES = tunable(512, sparse=2)
SMALL_GROUP_ROWS = 256  # groups with fewer values per series are pooled, ...
POOLING_GAIN_MIN = tunable(4, sparse=1.2)  # ... if that divides their number of columns by this


@dataclass(slots=True)
class _Census:
    """Counts the rows and values of each device, and lists the devices of each series, possibly with repeats."""

    rows: Int64Array
    cells: Int64Array
    devices_by_series: dict[SeriesKey, list[Int64Array]] = field(default_factory=dict)
    in_all_rows: set[SeriesKey] | None = None  # such as the marker of a table's rows; None before the first source

    def add_source(self, located: LocatedDevices) -> None:
        source, positions, indexes = located
        device_set = source.device_set
        counts = np.diff(device_set.starts)[indexes]
        self.rows[positions] += counts
        complete = set()
        for key in interruptible(device_set.keys):
            with_values = positions
            if device_set.cell_count(key) == device_set.row_count:
                complete.add(key)
            else:
                with reporting_corruption(source.readers):
                    cells = device_set.cell_counts(key)[indexes]
                self.cells[positions] += cells
                with_values = positions if cells.all() else positions[cells > 0]
            self.devices_by_series.setdefault(key, []).append(with_values)
        self.cells[positions] += counts * len(complete)
        self.in_all_rows = complete if self.in_all_rows is None else self.in_all_rows & complete

    def shared_times(self, keys: Sequence[SeriesKey], positions: Int64Array) -> SharedTimes:
        """Describe the group that some devices would form if all their series, `keys`, shared a time column."""
        return SharedTimes.of(keys, int(self.rows[positions].sum()), int(self.cells[positions].sum()))

    def series_sets(self, selected: BoolArray) -> Iterator[tuple[list[SeriesKey], Int64Array]]:
        """Yield each distinct set of series, and the selected devices that have values of exactly those."""
        by_arrays: dict[tuple[int, ...], list[SeriesKey]] = {}  # series that are in the very same arrays
        for key, arrays in self.devices_by_series.items():
            by_arrays.setdefault(tuple(map(id, arrays)), []).append(key)
        # Labels form a tree: a label represents the series of its parent and some more.
        labels, parents, added = np.zeros(len(selected), np.int64), [0], list[list[SeriesKey]]([[]])
        for keys in interruptible(by_arrays.values()):
            positions = np.concatenate(self.devices_by_series[keys[0]])
            old, inverse = np.unique(labels[positions], return_inverse=True)
            labels[positions] = len(parents) + inverse
            parents += old.tolist()
            added += [keys] * len(old)
        order = np.flatnonzero(selected & (labels > 0))
        order = order[np.argsort(labels[order], kind="stable")]
        for positions in interruptible(np.split(order, group_starts(labels[order])[1:-1]) if len(order) else ()):
            label, series = labels.item(positions[0]), list[SeriesKey]()
            while label:
                series += added[label]
                label = parents[label]
            yield series, positions


@dataclass(slots=True)
class InventoryGroup:
    """A set of devices and series that will share a time column. `positions` ascend and index the inventory."""

    keys: Sequence[SeriesKey]
    positions: Int64Array
    located: Sequence[LocatedDevices]
    density: float = 1.0  # the share of the cells that have a value, if the group is wide and sparse


class _PlannedGroup(NamedTuple):
    """Series that will share a time column, their devices, and estimates of their rows and values."""

    keys: Sequence[SeriesKey]
    positions: Sequence[Int64Array]
    rows: int
    values: int

    @classmethod
    def union(cls, keys: Sequence[SeriesKey], groups: Sequence[_PlannedGroup]) -> _PlannedGroup:
        positions = [part for group in groups for part in group.positions]
        return cls(keys, positions, sum(group.rows for group in groups), sum(group.values for group in groups))


def _pool_small_groups(groups: list[_PlannedGroup]) -> list[_PlannedGroup]:
    """Combine groups of different devices if they have few rows each, and random subsets of the same many series."""
    small = [group for group in groups if group.values < SMALL_GROUP_ROWS * len(group.keys)]
    keys = sorted(set().union(*(group.keys for group in small)))
    pool = _PlannedGroup.union(keys, small)
    is_worthwhile = sum(len(group.keys) for group in small) >= POOLING_GAIN_MIN * len(keys)
    if not is_worthwhile or not SharedTimes.of(keys, pool.rows, pool.values).is_wide_and_sparse:
        return groups
    return [pool, *(group for group in groups if group.values >= SMALL_GROUP_ROWS * len(group.keys))]


class Inventory:
    """The devices stored in shards with disjoint time ranges. Some of them may have no live points."""

    def __init__(self, readers: Sequence[SnapshotReader], devices: list[str] | None = None) -> None:
        """List all stored devices, or only `devices`, which must be sorted and distinct."""
        self._readers = readers
        self._uses = file_uses(readers)
        sources = scan_sources(readers, self._uses, None, None)
        lists = list(dict.fromkeys(source.device_set.names for source in sources))
        if devices is None and len(lists) == 1 and isinstance(lists[0], FileNames):  # sorted and numbered already
            self.names = list(lists[0].names)
            self._located = locate_every_device(sources)
        else:
            self.names = sorted_union(names.names for names in lists) if devices is None else devices
            self._located = ScanSelection(self.names).locate(sources)
        self._source_bounds = np.array([item.positions[[0, -1]] for item in self._located], np.int64).reshape(-1, 2)

    def row_counts(self) -> Int64Array:
        """Estimate the rows of each device; deleted and overwritten rows count."""
        rows = np.zeros(len(self.names))
        for source, positions, indexes in self._located:
            rows[positions] += np.diff(source.device_set.starts)[indexes] * source.share
        return np.ceil(rows).astype(np.int64)

    def key_groups(self, device: str) -> Iterator[SharedTimes]:
        """Yield the series of one device in groups that are to share a time column."""
        shapes: list[tuple[Collection[SeriesKey], int, int]] = []
        for use in self._uses:
            with reporting_corruption(use.readers):
                shapes += use.file.shapes(device)
        for reader in self._readers:
            for memtable in reader.snapshot.memtables:
                shapes += [device_shape(*item) for item in memtable.device_runs(device, None, reader.snapshot.sequence)]
        return time_column_groups([shape for shape in shapes if shape[0]])

    def _divide(self, census: _Census, keys: Sequence[SeriesKey], positions: Int64Array) -> list[SharedTimes]:
        """Divide the series of devices that all have the same ones into groups that share a time column."""
        whole = census.shared_times(keys, positions)
        if whole.is_dense or (whole.is_wide_and_sparse and census.in_all_rows):
            return [whole]
        return list(self.key_groups(self.names[positions[0]]))  # what suits one of these devices suits the others too

    def _plan_groups(self, selected: BoolArray) -> list[_PlannedGroup]:
        census = self._census(selected)
        whole: list[_PlannedGroup] = []  # these have all series of their devices
        divided: dict[tuple[SeriesKey, ...], list[_PlannedGroup]] = {}
        for keys, positions in census.series_sets(selected):
            rows = int(census.rows[positions].sum())
            parts = self._divide(census, keys, positions)
            for part in parts:
                group = _PlannedGroup(part.keys, [positions], rows, round(part.density * rows * len(part.keys)))
                (whole if len(parts) == 1 else divided.setdefault(tuple(sorted(part.keys)), [])).append(group)
        clusters = cluster_series_sets([(group.keys, len(group.positions[0])) for group in whole])
        clustered = [_PlannedGroup.union(keys, [whole[index] for index in indexes]) for keys, indexes in clusters]
        return _pool_small_groups(clustered) + [_PlannedGroup.union(*item) for item in divided.items()]

    def groups(self, selected: BoolArray | None = None) -> list[InventoryGroup]:
        """Group the selected devices (None for all) by similar columns. Each series is in exactly one group."""
        planned = self._plan_groups(np.ones(len(self.names), np.bool_) if selected is None else selected)
        sources_by_key: dict[SeriesKey, list[int]] = {}
        for number, item in enumerate(self._located):
            for key in item.source.device_set.keys:
                sources_by_key.setdefault(key, []).append(number)
        groups = []
        for columns, parts, rows, values in interruptible(planned):
            positions = np.sort(np.concatenate(parts))
            numbers = sorted(set().union(*(sources_by_key.get(key, ()) for key in columns)))
            numbers = self._overlapping_sources(numbers, positions)
            located = [self._located[number] for number in numbers]
            times = SharedTimes.of(columns, rows, values)
            groups.append(InventoryGroup(columns, positions, located, times.density if times.is_wide_and_sparse else 1))
        return groups

    def _overlapping_sources(self, numbers: list[int], positions: Int64Array) -> list[int]:
        """Filter source numbers, keeping the sources whose range of devices overlaps that of `positions`."""
        first, last = self._source_bounds[numbers].T
        overlapping: list[int] = np.array(numbers, np.int64)[(first <= positions[-1]) & (last >= positions[0])].tolist()
        return overlapping

    def _census(self, selected: BoolArray) -> _Census:
        census = _Census(np.zeros(len(self.names), np.int64), np.zeros(len(self.names), np.int64))
        for item in self._located:
            if selected[item.positions].any():
                census.add_source(item)
        return census

    def scan(
        self, group: InventoryGroup, *, presence_only: bool = False, low: int = INT64_MIN, high: int = INT64_MAX
    ) -> Iterator[ScanPiece]:
        """Yield the live rows of a group of devices. Device positions in the result are indexes into `names`."""
        located = []
        for source, positions, indexes in interruptible(group.located):
            local, rows = intersection(group.positions, positions)
            if len(local):
                located.append(LocatedDevices(source, local, indexes[rows]))
        undecoded = set(group.keys if presence_only else ())
        scan = MultiDeviceScan(located, len(group.positions), group.keys, low, high, undecoded, GROUP_SLICE_CELLS)
        if group.density < 1 and not presence_only:
            slice_cells = max(GROUP_SLICE_CELLS, SPARSE_VALUE_CELLS * SPARSE_SLICE_VALUES * len(group.keys))
            scan = scan._replace(slice_cells=slice_cells, keeps_sparse=True)
        for piece in scan_pieces(scan._replace(is_single_pass=True)):
            yield replace(piece, positions=group.positions[piece.positions])
