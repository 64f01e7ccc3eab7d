"""Decides which rows of a call share a block, and in which column each of their cells goes.

Rows that lack cells would give hundreds of shapes per call. Similar measurement lists therefore form a family with
common column numbers, and the rows of a family become one block with nulls.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import accumulate, chain, compress, count, pairwise
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import NULL, Shape
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import Array, Int64Array, offsets_of, pick
from iotdb_cluster.common.limits import TABLET_COLUMNS_MAX
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.rpc.ingest.caches import ComputedCache
from iotdb_cluster.rpc.ingest.row_order import device_keys, group_rows, has_device_under_two_labels
from iotdb_cluster.rpc.ingest.values import tablet_shape

LAYOUT_CELLS_MAX = 400_000  # measurements of all cached layouts; a layout itself counts as `_LAYOUT_CELLS`
_LAYOUT_CELLS = 10
_WIDENING_MAX = 2  # columns of a family per cell of a row that adds columns to it
_SPARSENESS_MAX = 5  # the same for a row that adds none
_CANDIDATES_MAX = 32  # families that are indexed per series
_FORMS_MAX = 1_024  # cached arrangements of a family's columns
_SUMMARY = struct.Struct("=4q")
_NUMBERS = count()  # unique ids for families and layouts
_TYPES = frozenset(map(int, ClientType))
# The measurements of a row, and the type code of each. NULL marks a cell that is to be ignored.
type LayoutKey = tuple[tuple[str, ...], Sequence[int]]
type _Series = tuple[str, int]


class _Family:
    """A column numbering shared by similar measurement lists.

    Columns are only added, by single dict operations, so that several threads may decode at once.
    """

    __slots__ = ("columns", "next_column", "number", "series")

    def __init__(self) -> None:
        self.columns: dict[str, tuple[int, int]] = {}  # measurement -> (column, type code)
        self.series: set[_Series] = set()
        self.next_column = count()
        self.number = next(_NUMBERS)

    def join(self, series: Sequence[_Series]) -> list[int] | None:
        """Return the column of each series, adding missing ones. None if a name has another type here."""
        columns = []
        for name, code in series:
            column, existing_code = self.columns.get(name) or self.columns.setdefault(
                name, (next(self.next_column), code)
            )
            if existing_code != code:
                return None
            columns.append(column)
        self.series.update(series)
        return columns


class RowLayout(NamedTuple):
    """A measurement list with its types. The arrays are bytes, so that those of many rows can be joined quickly."""

    family: _Family
    names: tuple[str, ...]  # without ignored cells, like `codes` and `columns`
    codes: bytes
    columns: bytes  # int16: the column of each cell in the family
    summary: bytes  # int64: its own number, that of its family, its cells, and one more than its greatest column
    used: bytes  # bool per cell as it was sent: False if the cell is ignored


class RowLayoutCache:
    """A cache of row layouts, keyed by measurement names and types.

    The column numberings that similar layouts share (families) last as long as the cache, which keeps a device's shape
    stable between calls.
    """

    def __init__(self) -> None:
        self._cache = ComputedCache(self._create, lambda key: len(key[0]) + _LAYOUT_CELLS, LAYOUT_CELLS_MAX)
        self._families: dict[_Series, tuple[_Family, ...]] = {}

    def of(self, names: Sequence[tuple[str, ...]], codes: Sequence[Sequence[int]]) -> list[RowLayout | None]:
        """Return the layout of each row; None if it has no cells, too many, or one without a valid type."""
        return list(map(self._cache.__getitem__, zip(names, codes, strict=True)))

    def _create(self, key: LayoutKey) -> RowLayout | None:
        if not self._cache:
            self._families.clear()
        names, sent = key
        if len(names) != len(sent) or len(names) > TABLET_COLUMNS_MAX:
            return None
        codes, used = tuple(sent), bytes([code != NULL for code in sent])
        if NULL in codes:
            names, codes = tuple(compress(names, used)), tuple(compress(codes, used))
        if not names or not _TYPES.issuperset(codes):
            return None
        family, columns = self._assign_family(list(zip(names, codes, strict=True)), len(set(names)) == len(names))
        summary = _SUMMARY.pack(next(_NUMBERS), family.number, len(names), max(columns) + 1)
        return RowLayout(family, names, bytes(codes), array("h", columns).tobytes(), summary, used)

    def _assign_family(self, series: list[_Series], is_distinct: bool) -> tuple[_Family, list[int]]:
        """Find or create a shared column numbering for these series. Return it and their column numbers."""
        if not is_distinct:
            return _Family(), list(range(len(series)))
        family = self._most_similar(series)
        added = series if family is None else [key for key in series if key not in family.series]
        columns = None if family is None else family.join(series)
        if family is None or columns is None:
            family, added, columns = _Family(), series, list(range(len(series)))
            family.join(series)
        for key in added:
            self._families[key] = (family, *self._families.get(key, ())[: _CANDIDATES_MAX - 1])
        return family, columns

    def _most_similar(self, series: list[_Series]) -> _Family | None:
        """Return the family that shares the most series and would not become too sparse, if there is one."""
        wanted = set(series)
        rarest = sorted(filter(None, map(self._families.get, series)), key=len)[:2]
        best, best_rank = None, (0, 0)
        for family in dict.fromkeys(family for families in rarest for family in families):
            added = wanted - family.series
            width = len(family.series) + len(added)
            rank = len(wanted) - len(added), -width
            width_max = (_WIDENING_MAX if added else _SPARSENESS_MAX) * len(wanted)
            fits = width <= min(width_max, TABLET_COLUMNS_MAX) and 2 * len(added) <= len(wanted)
            if fits and rank > best_rank and not any(name in family.columns for name, _ in added):
                best, best_rank = family, rank
        return best


def concat_field(layouts: Iterable[RowLayout], name: str, dtype: type) -> Array:
    """Concatenate the field `name` of all layouts into one array."""
    return np.frombuffer(b"".join(map(attrgetter(name), layouts)), dtype)


class BlockForm(NamedTuple):
    """The shape of a block, with the position in it of each column of its layout family."""

    shape: Shape
    columns: Int64Array  # family column -> index in `shape`, up to the block's last column
    heads: Int64Array  # family column -> offset of its type byte in a packed row
    null_row: bytes


def _form(names: tuple[str, ...], codes: Sequence[int], columns: Sequence[int]) -> BlockForm:
    shape, indexes = tablet_shape(names, tuple(codes)), np.zeros(max(columns) + 1, np.int64)
    indexes[list(columns)] = np.arange(len(columns))
    null_row = np.zeros(shape.row_bytes, np.uint8)
    null_row[shape.type_offsets] = NULL
    return BlockForm(shape, indexes, shape.type_offsets[indexes], null_row.tobytes())


@cached("row_forms", _FORMS_MAX)
def _uniform_form(layout: RowLayout) -> BlockForm:
    """Return the block form for rows that all have this layout."""
    return _form(layout.names, layout.codes, array("h", layout.columns))


@cached("row_forms", _FORMS_MAX)
def _merged_form(family: _Family, used: bytes) -> BlockForm:
    """Return the block form that has the `used` columns of a layout family, sorted by name."""
    family_columns = sorted(family.columns.copy().items())
    series = [(name, code, column) for name, (column, code) in family_columns if column < len(used) and used[column]]
    return _form(*zip(*series, strict=True))


class CellPlacement(NamedTuple):
    """The destination of each cell of a call. Cells are numbered row by row in call order, without ignored cells."""

    forms: list[BlockForm]  # one per block
    named: list[Array | None]  # one per block, see `Tablet.named`
    columns: Int64Array  # per cell: an index into the concatenated arrays of `forms`
    targets: Int64Array  # per cell: its output index, counted block by block and row by row
    first_targets: list[int]  # the first output index of each block, then the total


class RowGrouping:
    """An assignment of a call's rows to blocks. Block i has the rows `order[start:stop]` for `bounds[i]`.

    Two rows of a device keep their order if they have the same time, or always if `times` is None.
    """

    def __init__(self, layouts: Sequence[RowLayout], devices: Sequence[str], times: Int64Array | None) -> None:
        self._layouts = layouts
        summaries = concat_field(layouts, "summary", np.int64).reshape(-1, 4)
        _, labels, self.counts, widths = summaries.T  # `counts`: the cells of each row
        # A family may have grown since a narrow layout joined it; such rows would consist mostly of nulls.
        if self.counts.min() * 2 * _SPARSENESS_MAX < widths.max():
            families = np.unique(labels, return_inverse=True)[1]
            family_widths = np.zeros(len(labels), np.int64)
            np.maximum.at(family_widths, families, widths)
            is_sparse = self.counts * 2 * _SPARSENESS_MAX < family_widths[families]
            labels = families + len(labels) * is_sparse * np.frexp(widths)[1]
        self.order, self.bounds = group_rows(labels)
        if len(self.bounds) > 1 and has_device_under_two_labels(labels, keys := device_keys(devices)):
            if _has_type_conflict(set(map(attrgetter("family"), layouts))):
                times = None  # the first row of a device decides the type of a new series
            self.order, self.bounds = group_rows(labels, keys, times)
        self.devices = pick(devices, self.order) if len(self.bounds) > 1 else devices
        self.sizes = np.array([stop - start for start, stop in self.bounds])  # the rows of each block
        self._starts = np.array([start for start, _ in self.bounds])
        ordered = summaries.take(self.order, axis=0)
        self._lows = np.minimum.reduceat(ordered, self._starts).tolist()  # summaries of each block
        self._highs = np.maximum.reduceat(ordered, self._starts).tolist()

    def per_cell(self, by_row: Int64Array) -> Int64Array:
        """Expand one number per row, given in block order, to one number per cell in call order."""
        numbers = np.empty(len(by_row), np.int64)
        numbers[self.order] = by_row
        return numbers.repeat(self.counts)

    def place_cells(self) -> CellPlacement:
        """Choose the columns of each block, and assign the cells to them."""
        first_columns = list(accumulate([width for *_, width in self._highs], initial=0))
        columns = self.per_cell(np.array(first_columns[:-1]).repeat(self.sizes))
        columns += concat_field(self._layouts, "columns", np.int16)
        used = np.zeros(first_columns[-1], np.bool_)
        used[columns] = True
        is_uniform = [low[0] == high[0] for low, high in zip(self._lows, self._highs, strict=True)]
        examples = pick(self._layouts, self.order.take(self._starts))
        forms = [
            _uniform_form(layout) if uniform else _merged_form(layout.family, used[start:stop].tobytes())
            for layout, uniform, (start, stop) in zip(examples, is_uniform, pairwise(first_columns), strict=True)
        ]
        row_targets = offsets_of(np.array([len(form.shape) for form in forms]).repeat(self.sizes))
        targets = self.per_cell(row_targets[:-1]) + np.concatenate([form.columns for form in forms]).take(columns)
        first_targets = [*row_targets.take(self._starts).tolist(), int(row_targets[-1])]
        named: list[Array | None] = [None] * len(forms)
        if not all(is_uniform):
            positions = np.full(first_targets[-1], -1, np.int16)
            positions[targets] = np.arange(len(targets)) - offsets_of(self.counts)[:-1].repeat(self.counts)
            named = [
                None if uniform else positions[start:stop].reshape(-1, len(form.shape)).T
                for form, uniform, (start, stop) in zip(forms, is_uniform, pairwise(first_targets), strict=True)
            ]
        return CellPlacement(forms, named, columns, targets, first_targets)

    def transpose(self, rows: Iterable[Iterable[Any]]) -> Iterator[tuple[slice, Shape, Array | None, list[list[Any]]]]:
        """Convert rows of Python values to columns, with None for missing cells.

        Yields (slice of `order`, shape, `Tablet.named`, columns) for each block.
        """
        forms, named, _, targets, first_targets = self.place_cells()
        cells = compress(chain.from_iterable(rows), b"".join(map(attrgetter("used"), self._layouts)))
        values = np.full(first_targets[-1], None, object)
        values[targets] = np.fromiter(cells, object, len(targets))
        for bounds, form, cell_order, (start, stop) in zip(
            self.bounds, forms, named, pairwise(first_targets), strict=True
        ):
            yield slice(*bounds), form.shape, cell_order, values[start:stop].reshape(-1, len(form.shape)).T.tolist()


def _has_type_conflict(families: Collection[_Family]) -> bool:
    """Return whether a measurement has different types in these families, or might have."""
    spellings = set().union(*map(attrgetter("series"), families))
    series = {(name.strip('`"'), code) for name, code in spellings}
    return len(dict(series)) < len(series) or not all(map(attrgetter("series"), families))
