"""Lists what units hold without a schema: their devices, in groups that have the same columns."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np

from iotdb_cluster.columns import BoolArray, Int64Array
from iotdb_cluster.interruption import interruptible
from iotdb_cluster.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.storage.device_names import sorted_union
from iotdb_cluster.storage.device_scan import Scan, pieces_of
from iotdb_cluster.storage.device_table import device_shape, group_starts
from iotdb_cluster.storage.grouping import SeriesKey, shared_groups
from iotdb_cluster.storage.snapshot import SnapshotReader
from iotdb_cluster.storage.table_sources import Located, Piece, Selection, file_uses, reporting, table_sources

SLICE_CELLS = 1 << 20


@dataclass(slots=True)
class _Layout:
    """The tables, and the row groups of some devices, that have the same columns."""

    keys: Collection[SeriesKey]
    located: list[Located] = field(default_factory=list)
    row_group_devices: list[int] = field(default_factory=list)
    rows: int = 0
    cells: int = 0

    def positions(self) -> Int64Array:
        """Return the devices, some perhaps several times."""
        return np.concatenate([np.array(self.row_group_devices, np.int64), *(item.positions for item in self.located)])


@dataclass(slots=True)
class DeviceGroup:
    """Devices (ascending positions in the inventory) and columns that are to share a time column."""

    keys: Sequence[SeriesKey]
    positions: Int64Array
    located: Sequence[Located]


class Inventory:
    """The devices of units with disjoint times. Some may turn out to have no live point."""

    def __init__(self, readers: Sequence[SnapshotReader]) -> None:
        self._readers = readers
        self._uses = file_uses(readers)
        sources = table_sources(readers, self._uses, None, None)
        lists = [names.names[:] for names in dict.fromkeys(source.table.names for source in sources)]
        for use in self._uses:
            with reporting(use.readers):
                lists.append(list(use.file.row_groups()))
        self.names = sorted_union(lists)
        selection = Selection(self.names)
        self._located = selection.locate(sources)
        self._has_row_groups = selection.with_row_groups(self._uses)

    def row_counts(self) -> Int64Array:
        """Estimate the rows of each device; deleted and overwritten rows count."""
        rows = np.zeros(len(self.names))
        for source, positions, indexes in self._located:
            rows[positions] += np.diff(source.table.starts)[indexes] * source.share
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
            with reporting(use.readers):
                shapes += use.file.shapes(device)
        for reader in self._readers:
            for memtable in reader.snapshot.memtables:
                shapes += [device_shape(*item) for item in memtable.device_runs(device, None, reader.snapshot.sequence)]
        return shared_groups([shape for shape in shapes if shape[0]])

    def groups(self, selected: BoolArray | None = None) -> list[DeviceGroup]:
        """Group the selected devices (None: all). Each series that they have is in exactly one group."""
        selected = np.ones(len(self.names), np.bool_) if selected is None else selected
        layouts = self._layouts(selected)
        # Devices get the same label if they are in the same layouts.
        labels = np.zeros(len(self.names), np.int64)
        layouts_of: list[tuple[int, ...]] = [()]
        shapes = []
        for number, layout in enumerate(interruptible(layouts)):
            positions = layout.positions()
            old, inverse = np.unique(labels[positions], return_inverse=True)
            labels[positions] = len(layouts_of) + inverse
            layouts_of += [(*layouts_of[label], number) for label in old.tolist()]
            rows = -(-layout.rows // len(positions))
            shapes.append((layout.keys, rows, -(-rows * layout.cells // layout.rows)))
        order = np.flatnonzero(selected & (labels > 0))
        if not len(order):
            return []
        order = order[np.argsort(labels[order], kind="stable")]
        members: dict[tuple[SeriesKey, ...], tuple[list[Int64Array], set[int]]] = {}
        for positions in interruptible(np.split(order, group_starts(labels[order])[1:-1])):
            numbers = layouts_of[labels[positions[0]]]
            for keys in shared_groups([shapes[number] for number in numbers]):
                parts, used = members.setdefault(tuple(sorted(keys)), ([], set()))
                parts.append(positions)
                used.update(numbers)
        return [
            DeviceGroup(
                keys, np.sort(np.concatenate(parts)), [item for n in sorted(used) for item in layouts[n].located]
            )
            for keys, (parts, used) in members.items()
        ]

    def _layouts(self, selected: BoolArray) -> list[_Layout]:
        layouts: dict[frozenset[SeriesKey], _Layout] = {}
        for item in interruptible(self._located):
            if selected[item.positions].any():
                table = item.source.table
                layout = layouts.setdefault(frozenset(table.keys), _Layout(table.keys))
                layout.located.append(item)
                layout.rows += table.starts.item(-1)
                layout.cells += sum(map(table.cell_count, table.keys))
        for position in interruptible(np.flatnonzero(self._has_row_groups & selected).tolist()):
            for use in self._uses:
                with reporting(use.readers):
                    groups = list(map(use.file.group, use.file.row_groups().get(self.names[position], ())))
                for group in groups:
                    layout = layouts.setdefault(frozenset(group.places), _Layout(group.places))
                    layout.row_group_devices.append(position)
                    layout.rows += group.rows
                    layout.cells += int(group.columns["count"].sum())
        return list(layouts.values())

    def scan(self, group: DeviceGroup, *, presence_only: bool = False) -> Iterator[Piece]:
        """Yield the live rows of a group; their positions are those in `names`."""
        located = []
        for source, positions, indexes in interruptible(group.located):
            if any(key in source.table.keys for key in group.keys):
                local, rows = _intersection(group.positions, positions)
                if len(local):
                    located.append(Located(source, local, indexes[rows]))
        devices = list(map(self.names.__getitem__, group.positions.tolist()))
        streamed, undecoded = self._has_row_groups[group.positions], set(group.keys if presence_only else ())
        scan = Scan(self._readers, devices, located, streamed, group.keys, INT64_MIN, INT64_MAX, undecoded, SLICE_CELLS)
        for piece in pieces_of(scan):
            piece.positions = group.positions[piece.positions]
            yield piece


def _intersection(left: Int64Array, right: Int64Array) -> tuple[Int64Array, Int64Array]:
    """Return the indexes of the numbers that two ascending arrays have in common, for each of them."""
    if len(left) > len(right):
        in_right, in_left = _intersection(right, left)
        return in_left, in_right
    indexes = right.searchsorted(left)
    common = np.flatnonzero(right.take(indexes, mode="clip") == left)
    return common, indexes[common]
