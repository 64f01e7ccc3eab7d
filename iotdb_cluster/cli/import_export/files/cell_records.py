"""Sorts records of values by series and time through temporary files, so that memory does not grow with the input."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np

from iotdb_cluster.cli.import_export.files.hashes import device_hashes, name_hash
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Array, BoolArray

BUCKET_RECORDS = 1_000_000  # sorted in memory at once, on average
BUFFERED_RECORDS_MAX = 500_000
# `part` numbers batches or files in the order of writing. `series` is the hash of a series or of a device.
_RECORD = np.dtype(
    {
        "names": ["series", "time", "part", "row", "target", "remainder", "hash"],
        "formats": ["u8", "i8", "u4", "u4", "u4", "u4", "u8"],
    }
)


def cell_records(tablet: Tablet, column: int | None = None) -> Array:
    """Return a record for each row, with its time and the hash of its device or of that column's series."""
    records = np.zeros(len(tablet), _RECORD)
    records["series"] = device_hashes(tablet)
    records["time"] = tablet.times
    if column is not None:
        records["series"] += name_hash(tablet.shape.measurements[column])
    return records


class CellBuckets:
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
