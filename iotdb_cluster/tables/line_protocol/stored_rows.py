"""Compares rows with truncated timestamps with the stored rows of the same tags and time.

A row has the remainder of its original timestamp in the series `REMAINDER`; without a point there, it is 0.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Devices, Tablet, device_numbers
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, pick
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.common.widened_series import earlier_series
from iotdb_cluster.query.devices.pages import device_of_rows
from iotdb_cluster.storage import ShardRead
from iotdb_cluster.storage.read.device_scan import scan_devices
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.tables.layout import REMAINDER, ROW_MARKER

MIXED = -1  # the remainder of a row whose values have different original timestamps
SPANS_MAX = 8  # time ranges that are read for one tablet


class CollisionCheck(NamedTuple):
    """The result of a collision check: the colliding rows, and the tablet with the timestamp remainders to store."""

    collisions: Int64Array
    tablet: Tablet


def is_new(reader: SnapshotReader, devices: Devices, times: Int64Array) -> bool:
    """Return whether it is certain, without a read, that these rows collide with no stored row or each other."""
    if np.count_nonzero(_may_be_stored(reader, devices, times)):
        return False
    return not has_repeated_rows(devices.of_rows(len(times)), times.tolist())


def has_repeated_rows(devices: Sequence[str], times: Iterable[int]) -> bool:
    """Return whether two rows have the same device and time."""
    return len(set(devices)) < len(devices) and len(set(zip(devices, times, strict=True))) < len(devices)


def _may_be_stored(reader: SnapshotReader, devices: Devices, times: Int64Array) -> BoolArray:
    """Return a mask of the rows whose device may already have a stored row at the same or a later time."""
    snapshot = reader.snapshot
    newest = np.full(len(devices.names), max([file.info.last_time for file in snapshot.files], default=INT64_MIN))
    for memtable in snapshot.memtables:
        newest = np.maximum(newest, memtable.track_newest().of(memtable.names.find_all(devices.names)))
    return times <= devices.per_row(newest, len(times))


def compare(reader: SnapshotReader, tablet: Tablet, gap: int) -> CollisionCheck:
    """Find the tablet's rows that would overwrite a stored value with a different original timestamp.

    The scan skips the longest periods over `gap` in which the tablet has no row. The result has the same tablet object
    if no remainder changes.
    """
    names, devices = device_numbers(tablet)
    times, ranks = np.unique(tablet.times.astype(np.int64), return_inverse=True)
    row_ids = devices * len(times) + ranks
    measurements = tablet.shape.measurements
    remainder_column = measurements.index(REMAINDER)
    remainders = np.asarray(tablet.columns[remainder_column].values)
    wanted = list(zip(measurements, tablet.shape.types, strict=True))
    # Pairs of a column of the tablet and a scanned series whose values it would replace.
    fields = [(number, number) for number, name in enumerate(measurements) if name not in (REMAINDER, ROW_MARKER)]
    for number, name in enumerate(measurements):
        for earlier, kind in earlier_series(name).items():
            fields.append((number, len(wanted)))
            wanted.append((earlier, kind.stored_type))
    undecoded = set(range(len(wanted))) - {remainder_column}
    collides, is_mixed = np.zeros((2, len(tablet)), np.bool_)
    for memtable in reader.snapshot.memtables:
        if (newest := memtable.track_newest()).earlier is None:
            newest.earlier = max([run.last_time for run in memtable.runs()], default=INT64_MIN)
    is_old = _may_be_stored(reader, tablet.devices, tablet.times)
    for low, high in _spans(times[np.unique(ranks[is_old])], gap) if is_old.any() else ():
        positions = np.unique(devices[is_old & (tablet.times >= low) & (tablet.times <= high)])
        for stored in scan_devices(
            ShardRead([reader], pick(names, positions), wanted, low, high, presence_only=undecoded)
        ):
            tablet_rows, stored_rows = _matches(row_ids, times, positions[device_of_rows(stored)], stored.times)
            stored_remainders = stored.columns[remainder_column][stored_rows]
            differs = (
                np.where(stored_remainders.mask(), np.asarray(stored_remainders.values), 0) != remainders[tablet_rows]
            )
            tablet_rows, stored_rows = tablet_rows[differs], stored_rows[differs]
            is_mixed[tablet_rows] = True
            for number, scanned in fields:
                collides[tablet_rows] |= (
                    tablet.columns[number].mask()[tablet_rows] & stored.columns[scanned].mask()[stored_rows]
                )
    kept = np.flatnonzero(~collides)
    is_mixed[kept] |= _have_several_remainders(row_ids[kept], remainders[kept])
    if is_mixed[kept].any():
        columns = list(tablet.columns)
        columns[remainder_column] = Column(DataType.INT32, np.where(is_mixed, MIXED, remainders).astype(np.int32))
        tablet = Tablet(tablet.devices, tablet.shape, tablet.times, columns)
    return CollisionCheck(np.flatnonzero(collides), tablet)


def _have_several_remainders(row_ids: Int64Array, remainders: Int64Array) -> BoolArray:
    order = np.argsort(row_ids, kind="stable")
    changes = (np.diff(row_ids[order]) == 0) & (np.diff(remainders[order]) != 0)
    return np.isin(row_ids, row_ids[order[1:][changes]])


def _spans(times: Int64Array, gap: int) -> list[tuple[int, int]]:
    """Cover ascending times with inclusive ranges."""
    gaps = np.diff(times).view(np.uint64)
    cuts = np.flatnonzero(gaps > gap)
    cuts = np.sort(cuts[np.argsort(gaps[cuts])[1 - SPANS_MAX :]])
    return list(zip(times[np.append(0, cuts + 1)].tolist(), times[np.append(cuts, -1)].tolist(), strict=True))


def _matches(
    row_ids: Int64Array, times: Int64Array, stored_devices: Int64Array, stored_times: Int64Array
) -> tuple[Int64Array, Int64Array]:
    """Return the rows of the tablet that are among the stored ones, and their positions there."""
    ranks = times.searchsorted(stored_times)
    candidates = np.flatnonzero(times.take(ranks, mode="clip") == stored_times)
    if not len(candidates):
        return candidates, candidates
    stored_ids = stored_devices[candidates] * len(times) + ranks[candidates]  # ascending, like the rows of a scan
    positions = stored_ids.searchsorted(row_ids)
    tablet_rows = np.flatnonzero(stored_ids.take(positions, mode="clip") == row_ids)
    return tablet_rows, candidates[positions[tablet_rows]]
