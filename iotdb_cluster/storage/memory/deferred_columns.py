"""The columns of a wide and sparse run, each of which is sorted when it is first read."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, KeysView, Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.common.columns import Column, Int64Array
from iotdb_cluster.common.sparse_columns import SparseColumn, is_sparse, join_columns, take_rows_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.rows import grouping
from iotdb_cluster.storage.rows.grouping import SeriesKey

# A run of more parts sorts all its columns at once, because each part costs time for every column.
PARTS_MAX = tunable(64, sparse=4)
# A sorted column is a copy, so beyond this share all are sorted and the parts released.
SORTED_SHARE_MAX = tunable(1 / 8, sparse=0.7)
COLUMNS_PER_STEP = tunable(256, sparse=2)  # that are held twice while they are sorted


class CellPart(NamedTuple):
    """Columns whose cells have the indexes from `first` on."""

    first: int
    columns: Mapping[SeriesKey, Column]


class UnsortedCells(NamedTuple):
    """The cells of a run in ascending parts. Row i has its cells at index `order[i]`, or at i if `order` is None."""

    parts: Sequence[CellPart]
    order: Int64Array | None


def are_wide_and_sparse(parts: Sequence[CellPart], rows: int) -> bool:
    """Return whether some parts have many columns, and any of them is likely to be sparse once they are joined."""
    if sum([len(part.columns) for part in parts]) <= grouping.NARROW_SERIES_MAX:
        return False
    width = len(_keys_of(parts))
    ends = [*(part.first for part in parts[1:]), rows]
    cells = sum([(end - part.first) * len(part.columns) for part, end in zip(parts, ends, strict=True)])
    return width > grouping.NARROW_SERIES_MAX and (
        is_sparse(cells, rows * width) or any(SparseColumn in map(type, part.columns.values()) for part in parts)
    )


def _keys_of(parts: Iterable[CellPart]) -> dict[SeriesKey, Column]:
    keys: dict[SeriesKey, Column] = {}
    for part in parts:
        keys.update(part.columns)
    return keys


class DeferredColumns(Mapping[SeriesKey, Column]):
    """Columns in the order of a run's rows. A query for a few of them does no work for the others. Thread-safe.

    `unsorted` is None once all are sorted. `is_read_widely` says that a reader has caused this.
    """

    def __init__(self, unsorted: UnsortedCells, rows: int) -> None:
        self.unsorted: UnsortedCells | None = unsorted
        self.is_read_widely = False
        self._rows = rows
        self._keys = dict.fromkeys(_keys_of(unsorted.parts))
        self._sorted: dict[SeriesKey, Column] = {}

    def __len__(self) -> int:
        return len(self._keys)

    def __iter__(self) -> Iterator[SeriesKey]:
        return iter(self._keys)

    def __contains__(self, key: object) -> bool:
        return key in self._keys

    def keys(self) -> KeysView[SeriesKey]:
        return self._keys.keys()

    def __getitem__(self, key: SeriesKey) -> Column:
        if key not in self._sorted and key in self._keys:
            self._prepare([key])
        return self._sorted[key]

    def get_all(self, keys: Sequence[SeriesKey]) -> list[Column | None]:
        """Return several columns, with None for each that does not exist, faster than one by one."""
        if self.unsorted is not None:
            self._prepare(keys)
        return list(map(self._sorted.get, keys))

    def _prepare(self, keys: Sequence[SeriesKey]) -> None:
        missing = [key for key in keys if key not in self._sorted and key in self._keys]
        if len(self._sorted) + len(missing) > SORTED_SHARE_MAX * len(self._keys):
            self.sort_all()
            self.is_read_widely = True
        elif missing:
            self._sort(missing)

    def sort_all(self) -> Mapping[SeriesKey, Column]:
        """Sort all columns, release the parts, and return the columns."""
        missing = [] if self.unsorted is None else [key for key in self._keys if key not in self._sorted]
        for begin in range(0, len(missing), COLUMNS_PER_STEP):
            self._sort(missing[begin : begin + COLUMNS_PER_STEP])
        self.unsorted = None
        return self._sorted

    def _sort(self, keys: Sequence[SeriesKey]) -> None:
        if (unsorted := self.unsorted) is None:  # another thread has sorted all columns
            return
        parts, order = unsorted
        joined = [
            join_columns(self._rows, [(first, columns[key]) for first, columns in parts if key in columns])
            for key in interruptible(keys)
        ]
        moved = zip(keys, joined if order is None else take_rows_of(joined, order), strict=True)
        self._sorted.update({key: column for key, column in moved if column is not None})
