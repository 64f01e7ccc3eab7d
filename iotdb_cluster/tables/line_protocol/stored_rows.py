"""Compares rows with truncated timestamps with the stored rows of the same tags and time.

A stored row has the remainder of its original timestamp in the series `REMAINDER`; without a point there, it is 0.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, DataType, Int64Array, Tablet, device_numbers
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.query.device_sets import Fleet, MeasurementSet
from iotdb_cluster.query.requests import ListTableDevices, Measurement, Steps
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.layout import REMAINDER, ROW_MARKER
from iotdb_cluster.tables.row_scans import Rows, RowSource, key_of
from iotdb_cluster.tables.scans import DeviceList

MIXED = -1  # the remainder of a row whose values have different original timestamps
SPANS_MAX = 8  # time ranges that are read for one tablet
_MARKER = Measurement(ROW_MARKER, DataType.BOOLEAN, "BOOLEAN")
_REMAINDER = Measurement(REMAINDER, DataType.INT32, "INT32")


class Comparison(NamedTuple):
    """For each row, whether it would overwrite a value of another timestamp, and the remainder to store otherwise."""

    collides: BoolArray
    remainders: Int64Array


def compare(table: Table, tablet: Tablet, remainders: Int64Array, gap: int) -> Steps[Comparison]:
    """Read the stored rows, skipping the longest periods over `gap` in which the tablet has no row."""
    names, devices = device_numbers(tablet)
    times, ranks = np.unique(tablet.times, return_inverse=True)
    row_ids = devices * len(times) + ranks
    result = Comparison(np.zeros(len(tablet), np.bool_), remainders.copy())
    fields = {
        Measurement(name, kind.kept, kind.name): column
        for name, kind, column in zip(tablet.shape.measurements, tablet.shape.client_types, tablet.columns, strict=True)
        if name != ROW_MARKER
    }
    listing = yield ListTableDevices(table.storage_path, ())  # lists nothing, but locates the shards
    members = MeasurementSet((_MARKER, _REMAINDER, *fields), (), table.storage_path, listing.database_id, INT64_MIN)
    zeros = np.zeros(len(names), np.int64)
    listed = DeviceList(table, {}, Fleet(names, zeros, zeros, [members], frozenset()))
    for low, high in _spans(times, gap):
        positions = np.unique(devices[(tablet.times >= low) & (tablet.times <= high)])
        source = RowSource(listed, positions, set(map(key_of, members.measurements)), (low, high))
        while (pieces := (yield from source.pull())) is not None:
            for stored in pieces:
                own, other = _matches(row_ids, times, stored)
                known = stored.columns[key_of(_REMAINDER)][other]
                differs = np.where(known.mask(), np.asarray(known.values), 0) != remainders[own]
                own, other = own[differs], other[differs]
                result.remainders[own] = MIXED
                for field, column in fields.items():
                    result.collides[own] |= column.mask()[own] & stored.columns[key_of(field)].mask()[other]
    kept = np.flatnonzero(~result.collides)
    order = kept[np.argsort(row_ids[kept], kind="stable")]
    is_mixed = (np.diff(row_ids[order]) == 0) & (np.diff(remainders[order]) != 0)
    if is_mixed.any():
        result.remainders[np.isin(row_ids, row_ids[order[1:][is_mixed]])] = MIXED
    return result


def _spans(times: Int64Array, gap: int) -> list[tuple[int, int]]:
    """Cover ascending times with inclusive ranges."""
    gaps = np.diff(times).view(np.uint64)
    cuts = np.flatnonzero(gaps > gap)
    cuts = np.sort(cuts[np.argsort(gaps[cuts])[1 - SPANS_MAX :]])
    return list(zip(times[np.append(0, cuts + 1)].tolist(), times[np.append(cuts, -1)].tolist(), strict=True))


def _matches(row_ids: Int64Array, times: Int64Array, stored: Rows) -> tuple[Int64Array, Int64Array]:
    """Return the rows of the tablet that exist in `stored`, and their positions there."""
    ranks = times.searchsorted(stored.times)
    candidates = np.flatnonzero(times.take(ranks, mode="clip") == stored.times)
    if not len(candidates):
        return candidates, candidates
    stored_ids = stored.devices[candidates] * len(times) + ranks[candidates]  # ascending, like the rows of a scan
    positions = stored_ids.searchsorted(row_ids)
    own = np.flatnonzero(stored_ids.take(positions, mode="clip") == row_ids)
    return own, candidates[positions[own]]
