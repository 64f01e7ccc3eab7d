"""Finds values that TsFiles would overwrite in each other although IoTDB's file names give them no order."""

from __future__ import annotations

import tempfile
from collections.abc import Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.import_export.files.batch import value_indexes
from iotdb_cluster.cli.import_export.files.cell_records import CellBuckets, cell_records
from iotdb_cluster.cli.import_export.files.extents import TimeSpan, extend_span
from iotdb_cluster.cli.import_export.files.hashes import value_hashes
from iotdb_cluster.common.blocks import Tablet


class FileConflict(NamedTuple):
    """Two files, by number, with different values for one series and time. `series` is a hash."""

    first: int
    second: int
    series: np.uint64
    time: int


def may_conflict[Device](spans: Iterable[Mapping[Device, TimeSpan]], unordered: Container[int]) -> bool:
    """Return whether an `unordered` file overlaps an earlier one. `spans` has each file's times by device."""
    earlier: dict[Device, TimeSpan] = {}
    for number, devices in enumerate(spans):
        if number in unordered and any(span.intersection(earlier.get(device)) for device, span in devices.items()):
            return True
        for device, span in devices.items():
            extend_span(earlier, device, span)
    return False


def find_conflict(
    tablets: Iterable[tuple[int, Tablet]], unordered: Sequence[int], expected_values: int
) -> FileConflict | None:
    """Return a value that an `unordered` file changes. Each tablet comes with its file's number, in write order."""
    with tempfile.TemporaryDirectory(prefix="iotdb-import-") as directory:
        buckets = CellBuckets(Path(directory), "values")
        for number, tablet in tablets:
            for index in value_indexes(tablet):
                records = cell_records(tablet, index)
                records["part"] = number
                records["hash"] = value_hashes(tablet.columns[index])
                buckets.add_by_hash(records[tablet.columns[index].mask()], expected_values)
        for records, has_next in buckets.sorted_runs():
            following = np.roll(records, -1)
            is_changed = has_next & (following["hash"] != records["hash"]) & (following["part"] != records["part"])
            for index in np.flatnonzero(is_changed & np.isin(following["part"], unordered))[:1]:
                record = records[index]
                return FileConflict(
                    int(record["part"]), int(following["part"][index]), record["series"], int(record["time"])
                )
    return None
