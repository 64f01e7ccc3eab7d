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
from iotdb_cluster.cli.import_export.files.cell_records import CellBuckets, cell_records
from iotdb_cluster.cli.import_export.files.hashes import name_hash, value_hashes
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, InputScan, PlannedInput
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Array, BoolArray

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


class OverwriteDetector:
    """Finds input values with the same series and time. Close it to remove its temporary files."""

    def __init__(self, inputs: Sequence[PlannedInput], *, last_wins: bool) -> None:
        self._inputs = [planned for planned in inputs if planned.may_overwrite]
        self._last_wins = last_wins
        self._directory = tempfile.TemporaryDirectory(prefix="iotdb-import-")
        self._removed = CellBuckets(Path(self._directory.name), "removed")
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
        rows, shared, values = (CellBuckets(directory, name) for name in ("rows", "shared", "values"))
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
        self, screen: ImportReporter, chosen: CellBuckets | None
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

    def _compare(self, values: CellBuckets) -> None:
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
    records = cell_records(tablet)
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
