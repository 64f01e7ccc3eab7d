"""Writes the live rows of shard snapshots into a new chunk file: the common part of flush and compaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.chunk.table_statistics import totals_pay
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.inventory import DeviceGroup, Inventory
from iotdb_cluster.storage.snapshot import SnapshotReader
from iotdb_cluster.storage.table_sources import reporting
from iotdb_cluster.storage.tables import Table
from iotdb_cluster.storage.types import Position

# Row groups have statistics within a device's history, but each costs about a kilobyte to store and Python work to
# read. A device needs SHORT_ROWS in the file to get them. If more than FEW_DEVICES have that many, the threshold rises
# in proportion, up to LONG_ROWS.
LONG_ROWS = 16_384
SHORT_ROWS = 256
FEW_DEVICES = 4


def rewrite(
    writer: ChunkWriter,
    readers: Sequence[SnapshotReader],
    positions: tuple[Position, Position],
    on_rows: Callable[[Int64Array], None] = lambda _: None,
) -> Iterator[None]:
    """Write the live rows of shards to a chunk file, yielding between steps of bounded size.

    The shards must have disjoint, ascending time ranges. `positions` are those of the first and last write. `on_rows`
    receives the times of all rows that are written.
    """
    inventory = Inventory(readers)

    def device_rows(device: str, keys: Sequence[SeriesKey]) -> Iterator[Table]:
        for reader in readers:
            with reporting((reader,)):
                for table in reader.rows(device, keys, INT64_MIN, INT64_MAX):
                    on_rows(table.times)
                    yield table

    def group_rows(group: DeviceGroup) -> Iterator[tuple[Int64Array, Int64Array, Table]]:
        for piece in inventory.scan(group):
            on_rows(piece.times)
            yield piece.positions, piece.counts, piece.rows

    row_counts = inventory.row_counts()
    own = gets_row_groups(row_counts)
    for device in map(inventory.names.__getitem__, np.flatnonzero(own).tolist()):
        for keys in inventory.key_groups(device):
            yield from writer.write_pages(device, keys, device_rows(device, keys), *positions)
    for group in () if own.all() else inventory.groups(~own):
        with_totals = totals_pay(row_counts[group.positions])
        yield from writer.write_table(inventory.names, group.keys, group_rows(group), with_totals=with_totals)


def gets_row_groups(rows: Int64Array) -> BoolArray:
    """Return which devices of a file are stored in row groups, given their numbers of rows."""
    candidates = int(np.count_nonzero(rows >= SHORT_ROWS))
    return rows >= min(LONG_ROWS, SHORT_ROWS * max(candidates, FEW_DEVICES) // FEW_DEVICES)
