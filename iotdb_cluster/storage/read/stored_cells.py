"""Looks up what a shard stores at the devices and times of some rows."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from itertools import chain, islice

import numpy as np

from iotdb_cluster.common.blocks import Tablet, device_numbers
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, concat_columns
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.widened_series import earlier_series, newest_values
from iotdb_cluster.storage.read.device_scan import scan_devices
from iotdb_cluster.storage.read.inventory import Inventory
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.shards.snapshot import SnapshotReader


def stored_fields(reader: SnapshotReader, tablet: Tablet, fields: Sequence[SeriesKey]) -> list[Column]:
    """Return the values that a query would find in some series, with a cell for each row of a tablet."""
    layers = _layers_in(tablet, fields)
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


def rows_with_other_series(reader: SnapshotReader, tablet: Tablet, ignored: Container[str]) -> BoolArray:
    """Return the rows of a tablet that have a value in any series except the `ignored` measurements."""
    inventory = Inventory([reader], sorted(set(tablet.devices.names)))
    groups = inventory.groups(np.ones(len(inventory.names), np.bool_))
    wanted = list(dict.fromkeys(key for group in groups for key in group.keys if key[0] not in ignored))
    is_occupied = np.zeros(len(tablet), np.bool_)
    for rows, columns, stored_rows in _scan(reader, tablet, wanted, range(len(wanted))) if wanted else ():
        is_occupied[rows] = np.logical_or.reduce([column.mask()[stored_rows] for column in columns])
    return is_occupied


def occupied_cells(reader: SnapshotReader, tablet: Tablet) -> BoolArray:
    """Return for each column of a tablet the rows that have a value, in a table also under an earlier type."""
    layers = _layers_in(tablet, list(tablet.shape.column_indexes))
    wanted = list(dict.fromkeys(chain.from_iterable(layers)))
    is_occupied = np.zeros((len(layers), len(tablet)), np.bool_)
    for rows, columns, stored_rows in _scan(reader, tablet, wanted, presence_only=range(len(wanted))):
        masks = {key: column.mask()[stored_rows] for key, column in zip(wanted, columns, strict=True)}
        for number, series in enumerate(layers):
            is_occupied[number, rows] = np.logical_or.reduce([masks[key] for key in series])
    return is_occupied


def _layers_in(tablet: Tablet, keys: Sequence[SeriesKey]) -> list[list[SeriesKey]]:
    """Return each series and, if the tablet is a table's, those that its field had before, newest first."""
    if not is_table_path(tablet.devices.names[0]):
        return [[key] for key in keys]
    return [[key, *((name, kind.stored_type) for name, kind in earlier_series(key[0]).items())] for key in keys]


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
