"""Lists the devices in shards without using the schema, and groups those that have similar columns."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import compress

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.reader import RowGroup
from iotdb_cluster.storage.read.device_scan import MultiDeviceScan, scan_pieces
from iotdb_cluster.storage.read.sources import (
    LocatedDevices,
    ScanPiece,
    ScanSelection,
    file_uses,
    reporting_corruption,
    scan_sources,
)
from iotdb_cluster.storage.rows.device_names import sorted_union
from iotdb_cluster.storage.rows.device_set import device_shape, group_starts, intersection
from iotdb_cluster.storage.rows.grouping import SPARSE_FACTOR, SeriesKey, cluster_series_sets, time_column_groups
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

GROUP_SLICE_CELLS = 1 << 20


@dataclass(slots=True)
class _Census:
    """Counts the rows and values of each device, and lists the devices of each series, possibly with repeats."""

    rows: Int64Array
    cells: Int64Array
    devices_by_series: dict[SeriesKey, list[Int64Array]] = field(default_factory=dict)

    def add_source(self, located: LocatedDevices) -> None:
        source, positions, indexes = located
        device_set = source.device_set
        counts = np.diff(device_set.starts)[indexes]
        self.rows[positions] += counts
        for key in interruptible(device_set.keys):
            with reporting_corruption(source.readers):
                valid = device_set.presence(key, slice(0, device_set.starts.item(-1)))
            cells = counts if valid is None else np.add.reduceat(valid, device_set.starts[:-1], dtype=np.int64)[indexes]
            self.cells[positions] += cells
            self.devices_by_series.setdefault(key, []).append(positions if cells.all() else positions[cells > 0])

    def add_row_group(self, position: int, group: RowGroup) -> None:
        self.rows[position] += group.rows
        self.cells[position] += int(group.columns["count"].sum())
        positions = np.array([position])
        for key in compress(group.column_indexes, group.columns["count"].tolist()):
            self.devices_by_series.setdefault(key, []).append(positions)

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


class Inventory:
    """The devices stored in shards with disjoint time ranges. Some of them may have no live points."""

    def __init__(self, readers: Sequence[SnapshotReader]) -> None:
        self._readers = readers
        self._uses = file_uses(readers)
        sources = scan_sources(readers, self._uses, None, None)
        lists = [names.names[:] for names in dict.fromkeys(source.device_set.names for source in sources)]
        for use in self._uses:
            with reporting_corruption(use.readers):
                lists.append(list(use.file.row_groups()))
        self.names = sorted_union(lists)
        selection = ScanSelection(self.names)
        self._located = selection.locate(sources)
        self._source_bounds = np.array([item.positions[[0, -1]] for item in self._located], np.int64).reshape(-1, 2)
        self._has_row_groups = selection.with_row_groups(self._uses)

    def row_counts(self) -> Int64Array:
        """Estimate the rows of each device; deleted and overwritten rows count."""
        rows = np.zeros(len(self.names))
        for source, positions, indexes in self._located:
            rows[positions] += np.diff(source.device_set.starts)[indexes] * source.share
        for position in np.flatnonzero(self._has_row_groups).tolist():
            for use in self._uses:
                numbers = use.file.row_groups().get(self.names[position])
                if numbers:
                    rows[position] += int(use.file.index.groups["rows"][numbers].sum()) * use.share
        return np.ceil(rows).astype(np.int64)

    def key_groups(self, device: str) -> Iterator[list[SeriesKey]]:
        """Yield the series of one device in groups that are to share a time column."""
        shapes: list[tuple[Collection[SeriesKey], int, int]] = []
        for use in self._uses:
            with reporting_corruption(use.readers):
                shapes += use.file.shapes(device)
        for reader in self._readers:
            for memtable in reader.snapshot.memtables:
                shapes += [device_shape(*item) for item in memtable.device_runs(device, None, reader.snapshot.sequence)]
        return time_column_groups([shape for shape in shapes if shape[0]])

    def groups(self, selected: BoolArray | None = None) -> list[InventoryGroup]:
        """Group the selected devices (None for all) by similar columns. Each series is in exactly one group."""
        selected = np.ones(len(self.names), np.bool_) if selected is None else selected
        census = self._census(selected)
        dense: list[tuple[list[SeriesKey], Int64Array]] = []
        sparse: dict[tuple[SeriesKey, ...], list[Int64Array]] = {}
        for keys, positions in census.series_sets(selected):
            if census.rows[positions].sum() * len(keys) <= SPARSE_FACTOR * census.cells[positions].sum():
                dense.append((keys, positions))
            else:  # any way to divide the series of one of these devices suits the others too
                for part in self.key_groups(self.names[positions[0]]):
                    sparse.setdefault(tuple(sorted(part)), []).append(positions)
        clusters = cluster_series_sets([(keys, len(positions)) for keys, positions in dense])
        members = [(tuple(keys), [dense[index][1] for index in indexes]) for keys, indexes in clusters]
        sources_by_key: dict[SeriesKey, list[int]] = {}
        for number, item in enumerate(self._located):
            for key in item.source.device_set.keys:
                sources_by_key.setdefault(key, []).append(number)
        groups = []
        for columns, parts in interruptible([*members, *sparse.items()]):
            positions = np.sort(np.concatenate(parts))
            numbers = sorted(set().union(*(sources_by_key.get(key, ()) for key in columns)))
            numbers = self._overlapping_sources(numbers, positions)
            groups.append(InventoryGroup(columns, positions, [self._located[number] for number in numbers]))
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
        for position in interruptible(np.flatnonzero(self._has_row_groups & selected).tolist()):
            for use in self._uses:
                with reporting_corruption(use.readers):
                    for number in use.file.row_groups().get(self.names[position], ()):
                        census.add_row_group(position, use.file.group(number))
        return census

    def scan(self, group: InventoryGroup, *, presence_only: bool = False) -> Iterator[ScanPiece]:
        """Yield the live rows of a group of devices. Device positions in the result are indexes into `names`."""
        located = []
        for source, positions, indexes in interruptible(group.located):
            local, rows = intersection(group.positions, positions)
            if len(local):
                located.append(LocatedDevices(source, local, indexes[rows]))

        def device_name(position: int) -> str:
            return self.names[group.positions.item(position)]

        streamed, undecoded = self._has_row_groups[group.positions], set(group.keys if presence_only else ())
        scan = MultiDeviceScan(
            self._readers,
            device_name,
            located,
            streamed,
            group.keys,
            INT64_MIN,
            INT64_MAX,
            undecoded,
            GROUP_SLICE_CELLS,
        )
        for piece in scan_pieces(scan):
            piece.positions = group.positions[piece.positions]
            yield piece
