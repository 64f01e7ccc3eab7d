"""Reads a history, and the times of the rows that its entries must respect. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array, positions_by_key
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.tables.arrays import to_int64, valid_rows
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.histories.timelines import ENTRY_BYTES, NO_ENTRIES, History, Timeline
from iotdb_cluster.tables.layout import moved_paths
from iotdb_cluster.tables.scans.devices import named_devices
from iotdb_cluster.tables.scans.interface import DeviceFilter, DeviceList, LatestScan, RowScan, TableReader


class Detail(Enum):
    """Which entries within a time range are needed."""

    ALL = auto()
    FIRST = auto()  # only whether and when each attribute of a device changes first


class _Entries:
    """Collects the entries of a history's devices, within the memory of the query."""

    def __init__(self, reader: TableReader, devices: DeviceList) -> None:
        self._reader = reader
        self._devices = devices
        self._fields = devices.table.fields
        self._parts = {field.id: [NO_ENTRIES] for field in self._fields}
        self._memory = Reservation("the history of attributes")
        self.row_count = 0

    def _add(self, field_id: int, devices: pa.Array, times: pa.Array, values: pa.Array) -> None:
        is_entry = values.is_valid()
        if valid_rows(values).any():
            self._memory.add(ENTRY_BYTES * len(values) + values.nbytes)
            texts = np.array(values.filter(is_entry).to_pylist(), object)
            self._parts[field_id].append(
                Timeline(to_int64(devices.filter(is_entry)), to_int64(times.filter(is_entry)), texts)
            )

    def read_ends(self, low: int, high: int, *ends: str) -> Steps[None]:
        if low > high or not len(self._devices):
            return
        cursor = self._reader.scan(
            LatestScan(self._devices, tuple(item.name for item in self._fields), low, high, ends)
        )
        while (batch := (yield from cursor.next())) is not None:
            for index, field in enumerate(self._fields):
                for end in ends:
                    self._add(field.id, batch["device"], batch[f"{end}_time_{index}"], batch[f"{end}_{index}"])

    def read_rows(self, low: int, high: int, rows_max: int = 0) -> Steps[None]:
        if low > high or not len(self._devices):
            return
        columns = self._devices.table.time.name, *(field.name for field in self._fields)
        cursor = self._reader.scan(RowScan(self._devices, columns, low, high, rows_max=rows_max, with_positions=True))
        while (batch := (yield from cursor.next())) is not None:
            times, *fields, devices = batch.columns
            self.row_count += len(times)
            for field, values in zip(self._fields, fields, strict=True):
                self._add(field.id, devices, times, values)

    def history(self, paths: Sequence[str]) -> History:
        timelines = {
            field_id: Timeline.of(
                np.concatenate([part.devices for part in parts]),
                np.concatenate([part.times for part in parts]),
                np.concatenate([part.values for part in parts]),
            )
            for field_id, parts in self._parts.items()
        }
        return History(paths, timelines)


def _listed(
    reader: TableReader, history: Table, source: Table, paths: Sequence[str] | None
) -> Steps[tuple[_Entries, Sequence[str]]]:
    if paths is not None:
        devices = yield from named_devices(history, moved_paths(paths, source.storage_path, history.storage_path))
        return _Entries(reader, devices), paths
    devices = yield from reader.devices(history, DeviceFilter({}, (), needs_idle=True))
    return _Entries(reader, devices), moved_paths(devices.selection.devices, history.storage_path, source.storage_path)


def read_history(
    reader: TableReader,
    history: Table,
    source: Table,
    paths: Sequence[str] | None,
    times: tuple[int, int],
    detail: Detail = Detail.ALL,
) -> Steps[History]:
    """Return the first entries, and those that apply in a time range. `paths` are sorted; None is for all devices."""
    entries, paths = yield from _listed(reader, history, source, paths)
    low, high = times[0], max(times[1], 0)
    if history.fields:
        yield from entries.read_ends(INT64_MIN, low, "first", "last")
        later = entries.read_rows if detail is Detail.ALL else lambda *bounds: entries.read_ends(*bounds, "first")
        yield from later(low + 1, high)
    return entries.history(paths)


def read_some_entries(
    reader: TableReader, history: Table, source: Table, high: int, rows_max: int
) -> Steps[tuple[History, bool]]:
    """Return about `rows_max` of a history's rows up to a time, and whether those are all."""
    entries, paths = yield from _listed(reader, history, source, None)
    yield from entries.read_rows(INT64_MIN, high, rows_max + 1)
    return entries.history(paths), entries.row_count <= rows_max


def edge_times(reader: TableReader, devices: DeviceList, low: int, high: int, end: str) -> Steps[Int64Array]:
    """Return the time of each device's "first" or "last" row in a range. Without one, it is as far off as possible."""
    times = np.full(len(devices), INT64_MAX if end == "first" else INT64_MIN)
    cursor = reader.scan(LatestScan(devices, (), low, high, (end,)))
    while low <= high and (batch := (yield from cursor.next())) is not None:
        times[to_int64(batch["device"])] = to_int64(batch[f"{end}_time"])
    return times


def following_rows(
    reader: TableReader, devices: DeviceList, rows: Timeline, horizon: int, shortest: int
) -> Steps[Timeline]:
    """Return the first stored row after each of some `rows`, up to the next of them and the `horizon`.

    Devices are read together if their rows are about equally old, or younger than `shortest`.
    """
    following = np.full(len(rows), INT64_MAX)
    owners, firsts, counts = np.unique(rows.devices, return_index=True, return_counts=True)
    ages = np.maximum(float(horizon) - rows.times[firsts], shortest) / shortest
    for _, cohort in positions_by_key(np.log2(ages).astype(np.int64)):
        numbers, lasts = owners[cohort], firsts[cohort] + counts[cohort] - 1
        listed, low, high = devices.take(numbers), int(rows.times[firsts[cohort]].min()), int(rows.times[lasts].max())
        following[lasts] = yield from edge_times(reader, listed, high + 1, horizon, "first")
        cursor = reader.scan(RowScan(listed, (devices.table.time.name,), low + 1, high, with_positions=True))
        while low < high and (batch := (yield from cursor.next())) is not None:
            times = to_int64(batch[0])
            found = rows.latest(numbers[to_int64(batch[1])], times - 1)
            np.minimum.at(following, found[found >= 0], times[found >= 0])
    return Timeline(rows.devices, following, rows.values)[following <= horizon]


def stored_among(
    reader: TableReader, devices: DeviceList, rows: Timeline, horizon: int, shortest: int
) -> Steps[Timeline]:
    """Return those of some `rows` at whose device and time a row is already stored."""
    just_before = Timeline(rows.devices, np.maximum(rows.times, INT64_MIN + 1) - 1, rows.values)
    following = yield from following_rows(reader, devices, just_before, horizon, shortest)
    return rows[following.has_times_of(rows)]
