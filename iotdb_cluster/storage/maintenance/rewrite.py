"""Writes the live rows of shard snapshots into a new chunk file: the common part of flush and compaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.chunk.multi_device_statistics import are_totals_worthwhile
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.read.inventory import Inventory, InventoryGroup
from iotdb_cluster.storage.read.sources import reporting_corruption
from iotdb_cluster.storage.read.sparse_shards import JoinedShards, SparseShards
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.storage.types import Position

# Row groups have statistics within a device's history, but each costs about a kilobyte to store and Python work to
# read. A device needs SHORT_ROWS in the file to get them. If more than FEW_DEVICES have that many, the threshold rises
# in proportion, up to LONG_ROWS.
LONG_ROWS = tunable(16_384, tiny_pages=30)
SHORT_ROWS = tunable(256, tiny_pages=12, small_groups=4, statistics=30)
FEW_DEVICES = tunable(4, tiny_pages=2)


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
    shards = JoinedShards(readers)

    def device_rows(device: str, keys: Sequence[SeriesKey]) -> Iterator[RowSet]:
        for reader in shards.of_device(device):
            with reporting_corruption(reader.readers if isinstance(reader, SparseShards) else (reader,)):
                for rows in reader.rows(device, keys, INT64_MIN, INT64_MAX):
                    on_rows(rows.times)
                    yield rows

    def group_rows(group: InventoryGroup) -> Iterator[tuple[Int64Array, Int64Array, RowSet]]:
        for piece in inventory.scan(group):
            on_rows(piece.times)
            yield piece.positions, piece.counts, piece.rows

    row_counts = inventory.row_counts()
    in_row_groups = gets_row_groups(row_counts)
    if in_row_groups.any():  # they would have too few values in each page and block of statistics
        in_row_groups &= ~inventory.wide_and_sparse(in_row_groups)
    for device in map(inventory.names.__getitem__, np.flatnonzero(in_row_groups).tolist()):
        for keys, _ in inventory.key_groups(device):
            yield from writer.write_row_groups(device, keys, device_rows(device, keys), *positions)
    for group in () if in_row_groups.all() else inventory.groups(~in_row_groups):
        with_totals = are_totals_worthwhile(row_counts[group.positions] * group.density)
        yield from writer.write_multi_device_groups(
            inventory.names, group.keys, group_rows(group), with_totals=with_totals, density=group.density
        )


def gets_row_groups(rows: Int64Array) -> BoolArray:
    """Return which devices of a file are stored in row groups, given their numbers of rows."""
    candidates = int(np.count_nonzero(rows >= SHORT_ROWS))
    return rows >= min(LONG_ROWS, SHORT_ROWS * max(candidates, FEW_DEVICES) // FEW_DEVICES)
