"""Finds values of one command that would overwrite each other, before anything is written.

Files whose times are in order, and whose ranges do not overlap, need no further pass. For the others, one pass finds
the rows that share a device and a time, and a second pass compares the values in those rows. Both passes sort through
temporary files, so memory does not grow with the input.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import mmh3
import numpy as np

from iotdb_cluster.cli.import_export.files.ahead import ahead
from iotdb_cluster.cli.import_export.files.convert import Batch, Replaced, converted
from iotdb_cluster.cli.import_export.files.options import Unclear
from iotdb_cluster.cli.import_export.files.plan import Known, Plan, keys_by_device
from iotdb_cluster.cli.import_export.files.tables import Progress
from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, TextColumn, only_device
from iotdb_cluster.sql.names import shown_path

BUCKET_RECORDS = 1_000_000  # sorted in memory at once, on average
BUFFERED_RECORDS_MAX = 500_000
# `part` numbers the parts of all files in order. In the first pass, `series` is a device.
_RECORD = np.dtype([("series", "u4"), ("time", "i8"), ("part", "u4"), ("row", "u4"), ("target", "u4"), ("hash", "u8")])
Reading: TypeAlias = Callable[[Plan], AbstractContextManager[Progress]]


class Location(NamedTuple):
    """A cell: `part` is the first line of its part."""

    plan: Plan
    part: int
    row: int
    target: int


class Conflict(NamedTuple):
    """Two different values for one series and time."""

    series: str
    time: int
    first: Location
    second: Location


class _Buckets:
    """Files of records, chosen by a number. Records keep their order within a file."""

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
        """Yield each file sorted by series and time, and which records have the same ones as the next record."""
        self.flush()
        for number in sorted(self.numbers):
            records = self.read(number)
            (self._directory / f"{self._name}-{number}").unlink()
            records = records[np.lexsort((records["time"], records["series"]))]
            is_same = (np.diff(records["series"]) == 0) & (np.diff(records["time"]) == 0)
            yield records, np.append(is_same, False)


class Overwrites:
    """The result of the search. Close it to remove its temporary files."""

    def __init__(self, plans: Sequence[Plan], known: Known) -> None:
        self._plans, self._known = plans, known
        self._directory = tempfile.TemporaryDirectory(prefix="iotdb-import-")
        self._replaced = _Buckets(Path(self._directory.name), "replaced")
        self._parts: dict[tuple[int, int], int] = {}  # (plan number, first line) -> part number
        self._names: dict[str, int] = {}
        self.conflicts = 0  # values that a different value replaces
        self.duplicates = 0  # values that an equal value replaces
        self.example: Conflict | None = None

    def close(self) -> None:
        self._directory.cleanup()

    def replaced(self, plan: int, line: int) -> Replaced:
        """Return the values of a part for which a later value has the same series and time."""
        records = self._replaced.read(self._parts.get((plan, line), -1))
        rows = records["row"].astype(np.int64)
        return {target: rows[records["target"] == target] for target in np.unique(records["target"]).tolist()}

    def search(self, reading: Reading) -> None:
        """`reading` shows the progress of a pass over a file."""
        suspects = _suspect_plans(self._plans, self._known)
        directory = Path(self._directory.name)
        rows, shared, values = (_Buckets(directory, name) for name in ("rows", "shared", "values"))
        expected = sum(plan.rows * len({target.device for target in plan.targets}) for plan in self._plans)
        for part, batch in self._batches(suspects, reading, None):
            for records in self._row_records(part, batch):
                rows.add_by_hash(records, expected)
        expected = 0
        for records, has_next in rows.sorted_runs():
            records = records[has_next | np.roll(has_next, 1)]
            shared.add(records, records["part"])
            expected += int(records["target"].sum())
        shared.flush()
        self._names.clear()
        for part, batch in self._batches(suspects if shared.numbers else (), reading, shared.numbers):
            is_shared = np.zeros(len(batch.is_refused), np.bool_)
            is_shared[shared.read(part)["row"]] = True
            for records in self._value_records(part, batch, is_shared):
                values.add_by_hash(records, expected)
        self._compare(values)

    def _batches(
        self, numbers: Collection[int], reading: Reading, only: Collection[int] | None
    ) -> Iterator[tuple[int, Batch]]:
        for number in sorted(numbers):
            plan = self._plans[number]
            with reading(plan) as progress:
                parts = (
                    (self._parts.setdefault((number, part.line), len(self._parts)), part)
                    for part in plan.parts(progress)
                )

                def convert(item: tuple[int, Any], plan: Plan = plan) -> Batch:
                    return converted(plan, item[1], self._known)

                for (part, _), batch in ahead((item for item in parts if only is None or item[0] in only), convert):
                    yield part, batch

    def _records(self, name: str, times: Int64Array, part: int, rows: Int64Array, target: int) -> Array:
        records = np.zeros(len(rows), _RECORD)
        records["series"] = self._names.setdefault(name, len(self._names))
        records["time"], records["part"], records["row"], records["target"] = times, part, rows, target
        return records

    def _row_records(self, part: int, batch: Batch) -> Iterator[Array]:
        """Here `target` holds the number of values in the row."""
        for tablet, origin in zip(batch.tablets, batch.origins, strict=True):
            yield self._records(only_device(tablet), tablet.times, part, origin.rows, len(origin.targets))

    def _value_records(self, part: int, batch: Batch, is_shared: BoolArray) -> Iterator[Array]:
        for tablet, origin in zip(batch.tablets, batch.origins, strict=True):
            shared = is_shared[origin.rows]
            for name, column, target in zip(tablet.shape.measurements, tablet.columns, origin.targets, strict=True):
                rows = np.flatnonzero(shared & column.mask())
                if len(rows):
                    path = f"{tablet.device}.{name}"
                    records = self._records(path, tablet.times[rows], part, origin.rows[rows], target)
                    records["hash"] = _hashes(column[rows])
                    yield records

    def _compare(self, values: _Buckets) -> None:
        pair = None
        for records, has_next in values.sorted_runs():
            # Two keys can name one series, so the order of the tablets is not always that of the rows.
            run = np.cumsum(~np.roll(has_next, 1))
            records = records[np.lexsort((records["row"], records["part"], run))]
            differs = has_next & (records["hash"] != np.roll(records["hash"], -1))
            self.conflicts += int(np.count_nonzero(differs))
            self.duplicates += int(np.count_nonzero(has_next & ~differs))
            self._replaced.add(records[has_next], records["part"][has_next])
            if differs.any():
                indexes = np.flatnonzero(differs)
                index = indexes[np.lexsort((records["row"][indexes], records["part"][indexes]))[0]]
                if pair is None or records[["part", "row"]][index].item() < pair[["part", "row"]][0].item():
                    pair = records[index : index + 2].copy()
        self._replaced.flush()
        if pair is not None:
            parts = list(self._parts)
            first, second = (
                Location(self._plans[parts[part][0]], parts[part][1], row, target)
                for _, _, part, row, target, _ in pair.tolist()
            )
            self.example = Conflict(list(self._names)[pair["series"][0]], int(pair["time"][0]), first, second)


def _hashes(column: Column) -> Array:
    values = column.values
    if isinstance(values, TextColumn):
        return np.fromiter((mmh3.hash64(text, signed=False)[0] for text in values.tolist()), np.uint64, len(values))
    return np.ascontiguousarray(values).view(f"u{values.itemsize}").astype(np.uint64)


def _suspect_plans(plans: Sequence[Plan], known: Known) -> set[int]:
    """Return the numbers of the plans for which the survey could not rule out an overwrite."""
    suspects = {number for number, plan in enumerate(plans) if not plan.has_unique_times}
    for device, writers in keys_by_device(plans, known).items():
        latest: dict[str, tuple[int, int]] = {}  # measurement -> the highest time so far, and its plan
        for number, key in sorted(writers, key=lambda writer: plans[writer[0]].keys[writer[1]].low):
            plan = plans[number]
            columns: dict[str, int] = {}
            low, high, *_ = plan.keys[key]
            for target, parent, name, _ in plan.destinations(key, known) or ():
                if parent != device:
                    continue
                if columns.setdefault(name, target) != target:
                    if plan.targets[columns[name]].measurement == plan.targets[target].measurement:
                        continue  # an export has one column per type of a measurement, and each device uses one
                    headers = " and ".join(plan.targets[index].header for index in (columns[name], target))
                    raise Unclear(
                        f"{plan.source.title}: columns {headers} are both the series {shown_path(f'{device}.{name}')}: "
                        "use --rename to rename or exclude one"
                    )
                if name in latest and latest[name][0] >= low:
                    suspects |= {number, latest[name][1]}
                latest[name] = max(latest.get(name, (high, number)), (high, number))
    return suspects
