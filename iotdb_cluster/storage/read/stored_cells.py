"""Looks up what a shard stores at the devices and times of some rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice

import numpy as np

from iotdb_cluster.common.blocks import Tablet, device_numbers
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, concat_columns
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.widened_series import earlier_series, newest_values
from iotdb_cluster.storage.read.device_scan import scan_devices
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.shards.snapshot import SnapshotReader


def stored_fields(reader: SnapshotReader, tablet: Tablet, fields: Sequence[SeriesKey]) -> list[Column]:
    """Return the values that a query would find in some series of a table, with a cell for each row of a tablet."""
    layers = list(map(_layers, fields))
    columns = iter(_stored_cells(reader, tablet, list(chain.from_iterable(layers))))
    return [newest_values(list(islice(columns, len(keys))), keys[0][1]) for keys in layers]


def _stored_cells(reader: SnapshotReader, tablet: Tablet, wanted: Sequence[SeriesKey]) -> list[Column]:
    parts = [[Column.nulls(kind, 1)] for _, kind in wanted]
    sources = np.zeros(len(tablet), np.int64)  # the first cell is the null of all rows that are not stored
    count = 1
    for rows, columns, stored_rows in _scan(reader, tablet, wanted, presence_only=()):
        sources[rows] = np.arange(count, count + len(rows))
        count += len(rows)
        for cells, column in zip(parts, columns, strict=True):
            cells.append(column[stored_rows].dense())
    return [concat_columns(cells)[sources] for cells in parts]


def occupied_cells(reader: SnapshotReader, tablet: Tablet) -> BoolArray:
    """Return for each column of a tablet the rows that have a value, in a table also under an earlier type."""
    keys = zip(tablet.shape.measurements, tablet.shape.types, strict=True)
    is_table = is_table_path(tablet.devices.names[0])
    layers = [_layers(key) if is_table else [key] for key in keys]
    wanted = list(dict.fromkeys(chain.from_iterable(layers)))
    is_occupied = np.zeros((len(layers), len(tablet)), np.bool_)
    for rows, columns, stored_rows in _scan(reader, tablet, wanted, presence_only=range(len(wanted))):
        masks = {key: column.mask()[stored_rows] for key, column in zip(wanted, columns, strict=True)}
        for number, series in enumerate(layers):
            is_occupied[number, rows] = np.logical_or.reduce([masks[key] for key in series])
    return is_occupied


def _layers(key: SeriesKey) -> list[SeriesKey]:
    """Return a series of a table, and those that its field had before, newest first."""
    return [key, *((name, kind.stored_type) for name, kind in earlier_series(key[0]).items())]


def _scan(
    reader: SnapshotReader, tablet: Tablet, wanted: Sequence[SeriesKey], presence_only: Sequence[int]
) -> Iterator[tuple[Int64Array, Sequence[Column], Int64Array]]:
    """Yield rows of the tablet that are stored, the stored columns, and the positions of the rows there."""
    names, devices = device_numbers(tablet)
    times, ranks = np.unique(tablet.times.astype(np.int64), return_inverse=True)
    row_ids = devices * len(times) + ranks
    read = ShardRead([reader], names, wanted, times.item(0), times.item(-1), presence_only=set(presence_only))
    for stored in scan_devices(read):
        stored_devices = np.repeat(stored.devices.astype(np.int64), np.diff(stored.starts))
        rows, stored_rows = matching_rows(row_ids, times, stored_devices, stored.times)
        yield rows, stored.columns, stored_rows


def matching_rows(
    row_ids: Int64Array, times: Int64Array, stored_devices: Int64Array, stored_times: Int64Array
) -> tuple[Int64Array, Int64Array]:
    """Return the rows that are among the stored ones, and their positions there.

    A row's id is the number of its device times `len(times)`, plus the position of its time in the ascending `times`.
    """
    ranks = times.searchsorted(stored_times)
    candidates = np.flatnonzero(times.take(ranks, mode="clip") == stored_times)
    if not len(candidates):
        return candidates, candidates
    stored_ids = stored_devices[candidates] * len(times) + ranks[candidates]  # ascending, like the rows of a scan
    positions = stored_ids.searchsorted(row_ids)
    tablet_rows = np.flatnonzero(stored_ids.take(positions, mode="clip") == row_ids)
    return tablet_rows, candidates[positions[tablet_rows]]
