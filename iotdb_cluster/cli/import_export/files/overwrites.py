"""Finds values of one command that would overwrite each other, before anything is written.

Files whose times are in order, and whose ranges do not overlap, need no further pass. For the others, one pass finds
the rows that share a device and a time, and a second pass compares the values in those rows. Both passes sort through
temporary files, so memory does not grow with the input.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.import_export.files.batch import ImportBatch, TabletOrigin, value_indexes
from iotdb_cluster.cli.import_export.files.hashes import device_hashes, name_hash, value_hashes
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, InputScan, PlannedInput
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Array, BoolArray

BUCKET_RECORDS = 1_000_000  # sorted in memory at once, on average
BUFFERED_RECORDS_MAX = 500_000
# `part` numbers the batches of all inputs in order. `series` is a hash; in the first pass, that of a device.
_RECORD = np.dtype(
    {
        "names": ["series", "time", "part", "row", "target", "remainder", "hash"],
        "formats": ["u8", "i8", "u4", "u4", "u4", "u4", "u8"],
    }
)
_COLLISION = (
    "after truncation to the server's precision, it would overwrite a point with another timestamp: "
    "use a cluster with a finer timestamp_precision, or --last-wins"
)


class ValueLocation(NamedTuple):
    """The location of an input value: its input, the position of its batch, its row and its value column."""

    input: PlannedInput
    position: int
    row: int
    target: int


class ValueConflict(NamedTuple):
    """Two different values for one series and time."""

    time: int
    first: ValueLocation
    second: ValueLocation


class _Buckets:
    """Numbered temporary files of records, for sorting outside memory. Records keep their order within a file."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory, self._name = directory, name
        self._buffer: list[tuple[Array, Array]] = []
        self._buffered = 0
        self.numbers: set[int] = set()

    def add(self, records: Array, numbers: Array) -> None:
        self._buffer.append((records, numbers))
        self._buffered += len(records)
        if self._buffered > BUFFERED_RECORDS_MAX:
            self.flush()

    def flush(self) -> None:
        if self._buffered:
            records, numbers = (np.concatenate(arrays) for arrays in zip(*self._buffer, strict=True))
            order = np.argsort(numbers, kind="stable")
            distinct, starts = np.unique(numbers[order], return_index=True)
            for number, rows in zip(distinct.tolist(), np.split(order, starts[1:]), strict=True):
                self.numbers.add(number)
                with (self._directory / f"{self._name}-{number}").open("ab") as file:
                    records[rows].tofile(file)
        self._buffer, self._buffered = [], 0

    def read(self, number: int) -> Array:
        if number not in self.numbers:
            return np.zeros(0, _RECORD)
        return np.fromfile(self._directory / f"{self._name}-{number}", _RECORD)

    def add_by_hash(self, records: Array, expected: int) -> None:
        """Put the records of one series and time into the same file."""
        mixed = (records["time"].astype(np.uint64) + records["series"]) * np.uint64(0x9E3779B97F4A7C15)
        self.add(records, (mixed >> np.uint64(32)) % np.uint64(expected // BUCKET_RECORDS + 1))

    def sorted_runs(self) -> Iterator[tuple[Array, BoolArray]]:
        """Yield each file's records sorted by series and time, with a mask of those whose successor has both equal."""
        self.flush()
        for number in sorted(self.numbers):
            records = self.read(number)
            (self._directory / f"{self._name}-{number}").unlink()
            records = records[np.lexsort((records["time"], records["series"]))]
            is_same = (np.diff(records["series"]) == 0) & (np.diff(records["time"]) == 0)
            yield records, np.append(is_same, False)


class OverwriteDetector:
    """Finds input values with the same series and time. Close it to remove its temporary files."""

    def __init__(self, inputs: Sequence[PlannedInput], *, last_wins: bool) -> None:
        self._inputs = [planned for planned in inputs if planned.may_overwrite]
        self._last_wins = last_wins
        self._directory = tempfile.TemporaryDirectory(prefix="iotdb-import-")
        self._removed = _Buckets(Path(self._directory.name), "removed")
        self._parts: dict[PlannedInput, dict[int, int]] = {planned: {} for planned in inputs}  # position -> part number
        self._positions: list[tuple[PlannedInput, int]] = []  # by part number
        self.conflicts = 0  # values that a different value replaces
        self.duplicates = 0  # values that an equal value replaces
        self.example: ValueConflict | None = None

    def close(self) -> None:
        self._directory.cleanup()

    def apply(self, planned: PlannedInput, batch: ImportBatch) -> ImportBatch:
        """Remove the values that `--last-wins` replaces or, without it, the rows whose truncated times collide."""
        records = self._removed.read(self._parts[planned].get(batch.position, -1))
        if len(records) and self._last_wins:
            batch.exclude(records["row"].astype(np.int64), records["target"].astype(np.int64))
        elif len(records):
            batch.remove_rows(records["row"].astype(np.int64), _COLLISION)
        return batch

    def search(self, screen: ImportReporter) -> None:
        """Scan the inputs, and set `conflicts`, `duplicates` and `example`."""
        directory = Path(self._directory.name)
        rows, shared, values = (_Buckets(directory, name) for name in ("rows", "shared", "values"))
        expected = sum(planned.device_rows for planned in self._inputs)
        for part, tablet, origin, _ in self._tablets(screen, None):
            records = _row_records(part, tablet, origin)
            records["target"] = len(value_indexes(tablet))
            rows.add_by_hash(records, expected)
        expected = 0
        for records, has_next in rows.sorted_runs():
            records = records[has_next | np.roll(has_next, 1)]
            shared.add(records, records["part"])
            expected += int(records["target"].sum())
        shared.flush()
        for part, tablet, origin, is_shared in self._tablets(screen, shared):
            for records in _value_records(part, tablet, origin, is_shared):
                values.add_by_hash(records, expected)
        self._compare(values)

    def _tablets(
        self, screen: ImportReporter, chosen: _Buckets | None
    ) -> Iterator[tuple[int, Tablet, TabletOrigin, BoolArray]]:
        """Yield the tablets that have `chosen` rows (None: all rows), with their part and a mask of those rows."""
        for planned in self._inputs:
            parts = self._parts[planned]
            only = None if chosen is None else {position for position, part in parts.items() if part in chosen.numbers}
            if only == set():
                continue
            with screen.track_progress(planned, "checking for repeated times") as progress:
                for batch in planned.batches(InputScan(progress, only=only)):
                    is_chosen = np.full(len(batch.is_refused), chosen is None)
                    if chosen is None:
                        parts[batch.position] = len(self._positions)
                        self._positions.append((planned, batch.position))
                    else:
                        is_chosen[chosen.read(parts[batch.position])["row"]] = True
                    for tablet, origin in zip(batch.tablets, batch.origins, strict=True):
                        if (mask := is_chosen[origin.rows]).any():
                            yield parts[batch.position], tablet, origin, mask

    def _compare(self, values: _Buckets) -> None:
        pair = None
        for records, has_next in values.sorted_runs():
            # Two keys can name one series, so the order of the tablets is not always that of the rows.
            is_first = ~np.roll(has_next, 1)
            run = np.cumsum(is_first) - 1
            records = records[np.lexsort((records["row"], records["part"], run))]
            removed = has_next if self._last_wins else records["remainder"] != records["remainder"][is_first][run]
            self._removed.add(records[removed], records["part"][removed])
            if not self._last_wins and removed.any():
                records, has_next = records[~removed], np.diff(run[~removed], append=-1) == 0
            differs = has_next & (records["hash"] != np.roll(records["hash"], -1))
            self.conflicts += int(np.count_nonzero(differs))
            self.duplicates += int(np.count_nonzero(has_next & ~differs))
            if differs.any():
                indexes = np.flatnonzero(differs)
                index = indexes[np.lexsort([records[name][indexes] for name in ("target", "row", "part")])[0]]
                if pair is None or records[["part", "row"]][index].item() < pair[["part", "row"]][0].item():
                    pair = records[index : index + 2].copy()
        self._removed.flush()
        if pair is not None:
            cells: list[tuple[int, int, int]] = pair[["part", "row", "target"]].tolist()
            first, second = (ValueLocation(*self._positions[part], row, target) for part, row, target in cells)
            self.example = ValueConflict(int(pair["time"][0]), first, second)


def _row_records(part: int, tablet: Tablet, origin: TabletOrigin) -> Array:
    records = np.zeros(len(tablet), _RECORD)
    records["series"], records["time"] = device_hashes(tablet), tablet.times
    records["part"], records["row"] = part, origin.rows
    if origin.remainders is not None:
        records["remainder"] = origin.remainders
    return records


def _value_records(part: int, tablet: Tablet, origin: TabletOrigin, is_shared: BoolArray) -> Iterator[Array]:
    row_records = _row_records(part, tablet, origin)
    for index in value_indexes(tablet):
        column = tablet.columns[index]
        if len(rows := np.flatnonzero(is_shared & column.mask())):
            records = row_records[rows]
            records["series"] += name_hash(tablet.shape.measurements[index])
            records["target"], records["hash"] = origin.targets[index], value_hashes(column[rows])
            yield records
