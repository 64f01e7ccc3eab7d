"""Decides which rows of a call share a block, and in which column each of their cells goes.

Rows that lack cells would give hundreds of shapes per call. Similar measurement lists therefore form a family with
common column numbers, and the rows of a family become one block with nulls.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, compress, count
from operator import attrgetter
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from iotdb_cluster.columns import Array, ClientType, Devices, Int64Array, Shape, factorize, offsets_of, pick
from iotdb_cluster.limits import TABLET_COLUMNS_MAX
from iotdb_cluster.rpc.caches import ComputedCache
from iotdb_cluster.rpc.row_order import device_keys, group_rows
from iotdb_cluster.rpc.values import NULL, tablet_shape

LAYOUT_CELLS_MAX = 400_000  # measurements of all cached layouts; a layout itself counts as `_LAYOUT_CELLS`
_LAYOUT_CELLS = 10
_WIDENING_MAX = 2  # columns of a family per cell of a row that adds columns to it
_SPARSENESS_MAX = 5  # the same for a row that adds none
_CANDIDATES_MAX = 32  # families that are indexed per series
_TYPES = frozenset(map(int, ClientType))
# The measurements of a row, and the type code of each. NULL stands for a cell that is to be ignored.
LayoutKey: TypeAlias = tuple[tuple[str, ...], Sequence[int]]
_Series: TypeAlias = tuple[str, int]


class _Family:
    """Columns are only added, by single dict operations, so that several threads may decode at once."""

    __slots__ = ("columns", "next_column", "series")

    def __init__(self) -> None:
        self.columns: dict[str, tuple[int, int]] = {}  # measurement -> (column, type code)
        self.series: set[_Series] = set()
        self.next_column = count()

    def join(self, series: Sequence[_Series]) -> list[int] | None:
        """Return the column of each series, adding missing ones. None if a name has another type here."""
        columns = []
        for name, code in series:
            column, known = self.columns.get(name) or self.columns.setdefault(name, (next(self.next_column), code))
            if known != code:
                return None
            columns.append(column)
        self.series.update(series)
        return columns


@dataclass(eq=False)
class Layout:
    """A measurement list with its types, without ignored cells, and its columns in a family."""

    names: tuple[str, ...]
    codes: tuple[int, ...]
    family: _Family
    columns: list[int]
    cell_columns: bytes  # int16 for each cell as it was sent: its column, or -1 if it is ignored
    width: int  # greater than every column
    size: int  # len(names)

    @cached_property
    def shape(self) -> Shape:
        return tablet_shape(self.names, self.codes)


class Layouts:
    """A cache of layouts. Families last as long as it does, which keeps a device's shape stable between calls."""

    def __init__(self) -> None:
        self._cache = ComputedCache(self._create, lambda key: len(key[0]) + _LAYOUT_CELLS, LAYOUT_CELLS_MAX)
        self._families: dict[_Series, tuple[_Family, ...]] = {}

    def of(self, names: Sequence[tuple[str, ...]], codes: Sequence[Sequence[int]]) -> list[Layout | None]:
        """Return the layout of each row; None if it has no cells, too many, or one without a valid type."""
        return list(map(self._cache.__getitem__, zip(names, codes, strict=True)))

    def _create(self, key: LayoutKey) -> Layout | None:
        if not self._cache:
            self._families.clear()
        names, sent = key
        if len(names) != len(sent) or len(names) > TABLET_COLUMNS_MAX:
            return None
        codes = tuple(sent)
        if NULL in codes:
            used = [code != NULL for code in codes]
            names, codes = tuple(compress(names, used)), tuple(compress(codes, used))
        if not names or not _TYPES.issuperset(codes):
            return None
        family, columns = self._place(list(zip(names, codes, strict=True)), len(set(names)) == len(names))
        remaining = iter(columns)
        cells = columns if len(sent) == len(codes) else [-1 if code == NULL else next(remaining) for code in sent]
        return Layout(names, codes, family, columns, np.array(cells, np.int16).tobytes(), max(columns) + 1, len(names))

    def _place(self, series: list[_Series], is_distinct: bool) -> tuple[_Family, list[int]]:
        """Return the family for these series, and their columns in it."""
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


class Cells(NamedTuple):
    """The cells of one block. Column i of `shape` has one slot per row, beginning at `Grouping.sources[slots[i]]`."""

    shape: Shape
    slots: list[int]
    has_gaps: list[bool]  # by column: whether some row has no cell
    named: Array | None  # see `Tablet.named`


class Grouping:
    """The blocks that rows with these layouts make. Block i has the rows `order[start:stop]` for `bounds[i]`.

    Two rows of a device keep their order if they have the same time, or always if `times` is None.
    """

    def __init__(self, layouts: Sequence[Layout], devices: Sequence[str], times: Int64Array | None) -> None:
        self._layouts, self._numbers = factorize(layouts)
        families, family_numbers = factorize(list(map(attrgetter("family"), self._layouts)))
        # A family may have grown since a narrow layout joined it; such rows would consist mostly of nulls.
        widths = self._per_layout("width")
        is_sparse = self._per_layout("size") * 2 * _SPARSENESS_MAX < widths.max()
        if is_sparse.any():
            family_widths = np.zeros(len(families), np.int64)
            np.maximum.at(family_widths, family_numbers, widths)
            is_sparse = self._per_layout("size") * 2 * _SPARSENESS_MAX < family_widths[family_numbers]
            family_numbers = family_numbers + len(families) * is_sparse * np.frexp(widths)[1]
        keys = device_keys(devices) if family_numbers.any() else None
        if keys is not None and _has_type_conflict(families):
            times = None  # the first row of a device decides the type of a new series
        self.order, self.bounds = group_rows(family_numbers[self._numbers], keys, times)
        self.devices = pick(devices, self.order) if len(self.bounds) > 1 else devices
        self._starts = np.array([start for start, _ in self.bounds], np.int64)
        ordered = self._numbers[self.order]
        sizes = self._per_layout("size")[ordered]
        widest = np.maximum.reduceat(sizes * len(self._layouts) + ordered, self._starts) % len(self._layouts)
        self.widest = pick(self._layouts, widest)  # of each block
        uniform = np.minimum.reduceat(ordered, self._starts) == np.maximum.reduceat(ordered, self._starts)
        self.is_uniform: list[bool] = uniform.tolist()  # whether all rows of a block have one layout

    def _per_layout(self, attribute: str) -> Int64Array:
        return np.fromiter(map(attrgetter(attribute), self._layouts), np.int64, len(self._layouts))

    def place(self, counts: Int64Array) -> tuple[Int64Array, list[Cells]]:
        """Assign the cells to slots. Row i has `counts[i]` cells, which are numbered row after row.

        Returns the cell of each slot (-1: none), and the slots of each block.
        """
        rows = np.diff(self._starts, append=len(self.order))
        widths = np.maximum.reduceat(self._per_layout("width")[self._numbers[self.order]], self._starts)
        column_starts = offsets_of(rows.repeat(widths))
        first_columns = offsets_of(widths)
        first_slots, strides = np.empty((2, len(self.order)), np.int64)
        first_slots[self.order] = (column_starts[first_columns[:-1]] - self._starts).repeat(rows) + np.arange(
            len(counts)
        )
        strides[self.order] = rows.repeat(rows)
        encoded = pick(list(map(attrgetter("cell_columns"), self._layouts)), self._numbers)
        columns = np.frombuffer(b"".join(encoded), np.int16)
        slots = first_slots.repeat(counts) + strides.repeat(counts) * columns
        slots[columns < 0] = column_starts[-1]  # a spare slot takes the ignored cells
        sources = np.full(column_starts[-1] + 1, -1, np.int64)
        sources[slots] = np.arange(len(slots))
        positions = np.full(len(sources), -1, np.int16)
        if not all(self.is_uniform):
            positions[slots] = np.arange(len(slots)) - offsets_of(counts)[:-1].repeat(counts)
        sources = sources[:-1]
        filled = np.add.reduceat(sources >= 0, column_starts[:-1], dtype=np.int64).tolist()
        starts, blocks = column_starts.tolist(), []
        for block, (first, width, count_) in enumerate(
            zip(first_columns.tolist(), widths.tolist(), rows.tolist(), strict=False)
        ):
            own = filled[first : first + width]
            shape, used = _used_columns(self.widest[block], own)
            named = None
            if not self.is_uniform[block]:
                named = positions[starts[first] : starts[first + width]].reshape(width, count_)[used]
            blocks.append(
                Cells(
                    shape, [starts[first + column] for column in used], [own[column] < count_ for column in used], named
                )
            )
        return sources, blocks

    def transpose(self, rows: Sequence[Sequence[Any]]) -> Iterator[tuple[slice, Cells, list[list[Any]]]]:
        """Yield (part of `order`, cells, columns) of each block, for rows of Python values. Absent cells are None."""
        counts = np.fromiter(map(len, rows), np.int64, len(rows))
        sources, blocks = self.place(counts)
        values = np.fromiter(chain(chain.from_iterable(rows), [None]), object, counts.sum() + 1)[sources].tolist()
        for (start, stop), cells in zip(self.bounds, blocks, strict=True):
            yield slice(start, stop), cells, [values[slot : slot + stop - start] for slot in cells.slots]


def _used_columns(widest: Layout, filled: list[int]) -> tuple[Shape, list[int]]:
    """Return the shape and columns that have cells: in the order of a row that has them all, otherwise by name."""
    if widest.size == len(filled) - filled.count(0):
        return widest.shape, widest.columns
    known = sorted(widest.family.columns.copy().items())
    used = [(name, code, column) for name, (column, code) in known if column < len(filled) and filled[column]]
    names, codes, columns = zip(*used, strict=True)
    return tablet_shape(names, codes), list(columns)


def _has_type_conflict(families: Sequence[_Family]) -> bool:
    """Return whether a measurement has different types in these families, or might have."""
    spellings = set().union(*map(attrgetter("series"), families))
    series = {(name.strip('`"'), code) for name, code in spellings}
    return len(dict(series)) < len(series) or not all(map(attrgetter("series"), families))


def devices_of(names: Sequence[str]) -> str | Devices:
    """Return the devices of a block that has one row for each of these names."""
    return names[0] if names[0] == names[-1] and names.count(names[0]) == len(names) else Devices(names)
