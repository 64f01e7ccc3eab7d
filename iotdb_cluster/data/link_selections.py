"""Exact records of the cells that statements have removed or overwritten, for links and for undo.

They are replicated state, and their size decides what a tracker keeps. So they are not compressed: the output of a
compressor can differ between machines.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
import numpy as np

from iotdb_cluster.common.blocks import Block, RowBlock, Tablet, device_numbers, span_of
from iotdb_cluster.common.columns import BoolArray, Int64Array, pick
from iotdb_cluster.common.time_ranges import Intervals, unite
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.storage.statistics.states import run_starts

SELECTION_BYTES = 400  # without its names and rows
_RUN = np.dtype([("step", "<i8"), ("count", "<u4")])


class CellSelection(msgspec.Struct, frozen=True, omit_defaults=True):
    """Cells in the times [low, high] that a statement removed or wrote, as either `patterns` or a list of rows."""

    id: str  # a hash of the contents, so the shards and groups that apply one delete make the same record
    size: int  # in bytes; a row counts as at least one, which also limits the memory for decoding
    removes: bool
    low: int
    high: int
    of_attributes: bool = False  # then each device has one row, at time 0
    patterns: tuple[PathPattern, ...] = ()
    series: tuple[str, ...] | None = None  # the selected measurements or attribute keys; None for all
    devices: tuple[str, ...] = ()
    device_runs: str = ""
    time_runs: str = ""
    origin: str = ""  # the id of the patterns of which this is a part; since cluster level 12

    def rows(self) -> tuple[Int64Array, Int64Array]:
        """Return the index in `devices` and the time of each row."""
        return _decode_runs(self.device_runs), _decode_runs(self.time_runs)


def _encode_runs(numbers: Int64Array) -> str:
    steps = np.diff(numbers, prepend=0)
    starts = run_starts(steps)
    runs = np.empty(len(starts), _RUN)
    runs["step"] = steps[starts]
    runs["count"] = np.diff(starts, append=len(steps))
    return base64.b64encode(runs.tobytes()).decode()


def _decode_runs(text: str) -> Int64Array:
    runs = np.frombuffer(base64.b64decode(text), _RUN)
    return np.cumsum(runs["step"].repeat(runs["count"]), dtype=np.int64)


def _with_id(selection: CellSelection) -> CellSelection:
    encoded = msgspec.json.encode(selection)
    size = SELECTION_BYTES + max(selection.size, len(encoded))
    return msgspec.structs.replace(selection, id=hashlib.sha256(encoded).hexdigest()[:20], size=size)


def part_of(selection: CellSelection, low: int, high: int, series: tuple[str, ...] | None) -> CellSelection:
    """Return the patterns of a selection with other times and series."""
    origin = selection.origin or selection.id
    return _with_id(msgspec.structs.replace(selection, id="", size=0, low=low, high=high, series=series, origin=origin))


def spans_of(selections: Iterable[CellSelection]) -> Intervals:
    """Return time ranges that contain all selected rows."""
    return unite([((item.low, item.high),) for item in selections if not item.of_attributes])


def deleted_series(patterns: Sequence[PathPattern], low: int, high: int) -> CellSelection:
    return _with_id(CellSelection("", 0, True, low, high, patterns=tuple(patterns)))


def deleted_devices(patterns: Sequence[PathPattern]) -> CellSelection:
    """Return the selection of all attributes of the devices whose series these patterns delete."""
    return _with_id(CellSelection("", 0, True, 0, 0, of_attributes=True, patterns=tuple(patterns)))


def changed_attributes(values: Mapping[str, Mapping[str, str | None]], *, removes: bool) -> Iterator[CellSelection]:
    """Yield the attributes that are set to null, or else the others. `values` are by key and device."""
    for key, by_device in values.items():
        if devices := tuple(device for device, value in by_device.items() if (value is None) == removes):
            runs = _encode_runs(np.arange(len(devices))), _encode_runs(np.zeros(len(devices), np.int64))
            yield _with_id(CellSelection("", 0, removes, 0, 0, True, (), (key,), devices, *runs))


def _of_rows(
    tablet: Tablet, mask: BoolArray, series: tuple[str, ...] | None, *, removes: bool
) -> Iterator[CellSelection]:
    if not mask.any():
        return
    names, numbers = device_numbers(tablet)
    used, numbers = np.unique(numbers[mask], return_inverse=True)
    order = numbers.argsort(kind="stable")
    times = tablet.times[mask].astype(np.int64)[order]
    span = int(times.min()), int(times.max())
    runs = _encode_runs(numbers[order]), _encode_runs(times)
    yield _with_id(CellSelection("", len(times), removes, *span, False, (), series, tuple(pick(names, used)), *runs))


def _tablets(blocks: Iterable[Block]) -> Iterator[Tablet]:
    return (block.to_tablet() if isinstance(block, RowBlock) else block for block in blocks)


def removal_times(blocks: Sequence[Block], *, deletes: bool) -> Iterator[Int64Array]:
    """Yield the times at which a correction removes rows or values."""
    for tablet in _tablets(blocks):
        if deletes:
            yield tablet.times
        elif masks := [column.valid for column in tablet.columns if column.valid is not None]:
            yield tablet.times[~np.logical_and.reduce(masks)]


def removed_cells(blocks: Sequence[Block], *, deletes: bool) -> Iterator[CellSelection]:
    """Yield the rows that a correction deletes, or else the values that it sets to null."""
    for tablet in _tablets(blocks):
        if deletes:
            yield from _of_rows(tablet, np.ones(len(tablet), np.bool_), None, removes=True)
            continue
        for measurement, column in zip(tablet.shape.measurements, tablet.columns, strict=True):
            if column.valid is not None:
                yield from _of_rows(tablet, ~column.valid, (measurement,), removes=True)


def written_cells(blocks: Sequence[Block], before: int) -> Iterator[CellSelection]:
    """Yield the values of these blocks whose times are before `before`."""
    for tablet in _tablets(block for block in blocks if len(block) and span_of(block)[0] < before):
        yield from selections_of_cells(tablet, tablet.times < before)


def selections_of_cells(tablet: Tablet, rows: BoolArray, *, with_nulls: bool = False) -> Iterator[CellSelection]:
    """Yield the cells that a tablet writes in some of its rows."""
    columns = dict(zip(tablet.shape.measurements, tablet.columns, strict=True))
    if full := tuple(sorted(name for name, cells in columns.items() if with_nulls or cells.value_count == len(tablet))):
        yield from _of_rows(tablet, rows, full, removes=False)
    for name in sorted(columns.keys() - full):
        yield from _of_rows(tablet, rows & columns[name].mask(), (name,), removes=False)
