"""Converts single untyped rows to the cached types of their series, without a schema lookup.

Only values that all dialects interpret identically are converted here. `untyped_rows` handles the others and reports
errors.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import chain, groupby
from typing import Any, NamedTuple

from iotdb_cluster.common.blocks import RowBlock, shape_of
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.packed_cells import RowPacker
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.write.series_cache import DeviceProfile
from iotdb_cluster.schema import Cell
from iotdb_cluster.schema.inference import convert

FORMATS_MAX = 1_024
CELLS_MAX = 1_000  # larger calls take the general path
_NUMBER_CHARS = b"0123456789.-"


class SingleRows(NamedTuple):
    """The untyped rows of an insert, as parallel sequences with one element per row."""

    devices: Sequence[str]
    measurements: Sequence[tuple[str, ...]]
    times: Sequence[int]
    cells: Sequence[Sequence[Cell]]


def convert_with_cached_types(rows: SingleRows, profiles: Mapping[str, DeviceProfile]) -> dict[int, RowBlock] | None:
    """Convert untyped rows to blocks using cached series types, or return None if any row cannot be converted.

    Each run of rows with one shape becomes a block, keyed by the index of its first row.
    """
    devices, measurements, times, cells = rows
    if sum(map(len, cells)) > CELLS_MAX:
        return None
    runs: list[tuple[RowFormat, slice]] = []
    stop = 0
    for (profile, names), run in groupby(zip(map(profiles.get, devices), measurements, strict=True)):
        if profile is None or (converter := row_format(names, tuple(map(profile.types.get, names)))) is None:
            return None
        start = runs.pop()[1].start if runs and runs[-1][0] is converter else stop
        stop += len(list(run))
        runs.append((converter, slice(start, stop)))
    try:
        return {
            span.start: converter.convert(devices[span], times[span], list(chain(*cells[span])))
            for converter, span in runs
        }
    except ValueError:
        return None


class RowFormat(NamedTuple):
    """Converts untyped rows to a fixed list of series types."""

    packer: RowPacker
    only_doubles: bool

    def convert(self, devices: Sequence[str], times: Sequence[int], cells: Sequence[Cell]) -> RowBlock:
        """Convert cells in row-major order to a block. Raises ValueError if a cell needs `untyped_rows`."""
        types = self.packer.shape.types
        if self.only_doubles:
            values = _convert_cells(DataType.DOUBLE, cells)
            columns = [values[column :: len(types)] for column in range(len(types))]
        else:
            columns = [_convert_cells(kind, cells[column :: len(types)]) for column, kind in enumerate(types)]
        return self.packer.rows(devices, times, columns)


@cached("untyped_row_formats", FORMATS_MAX)
def row_format(names: tuple[str, ...], codes: tuple[int | None, ...]) -> RowFormat | None:
    """Return the converter for series with these type codes, or None if a type is unknown or unsupported here."""
    types = tuple([DataType(code) for code in codes if code is not None and code <= DataType.TEXT])
    if not 0 < len(names) == len(set(names)) == len(types):
        return None
    return RowFormat(RowPacker(shape_of(names, types, ())), set(types) == {DataType.DOUBLE})


def _convert_cells(kind: DataType, cells: Sequence[Any]) -> Sequence[object]:
    if kind is DataType.DOUBLE and _are_decimals(cells) and math.isfinite(sum(values := list(map(float, cells)))):
        return values
    return [_convert_cell(kind, cell) for cell in cells]


def _are_decimals(cells: Sequence[Any]) -> bool:
    try:
        return not "".join(cells).encode().translate(None, _NUMBER_CHARS)
    except TypeError:  # a null or a date
        return False


def _convert_cell(kind: DataType, text: Cell) -> object:
    if not isinstance(text, str):
        raise ValueError("a null or a date")
    try:
        value = convert(text, kind)
    except CallerError as error:
        raise ValueError(error.message) from None
    if isinstance(value, float) and math.isinf(value):
        raise ValueError("only some dialects store infinity")
    return value
