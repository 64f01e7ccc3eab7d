"""Writes the live rows of shard snapshots into a new chunk file: the common part of flush and compaction."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.storage.chunk.summary_writer import are_summaries_worthwhile
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.read.inventory import Inventory, InventoryGroup
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.shards.snapshot import SnapshotReader


def rewrite(
    writer: ChunkWriter,
    readers: Sequence[SnapshotReader],
    on_rows: Callable[[Int64Array], None] = lambda _: None,
) -> Iterator[None]:
    """Write the live rows of shards to a chunk file, yielding between steps of bounded size.

    The shards must have disjoint, ascending time ranges. `on_rows` receives the times of all rows that are written.
    """
    inventory = Inventory(readers)

    def group_rows(group: InventoryGroup) -> Iterator[tuple[Int64Array, Int64Array, RowSet]]:
        for piece in inventory.scan(group):
            on_rows(piece.times)
            yield piece.positions, piece.counts, piece.rows

    row_counts = inventory.row_counts()
    for group in inventory.groups():
        with_summaries = are_summaries_worthwhile(row_counts[group.positions] * group.density)
        yield from writer.write_multi_device_groups(
            inventory.names, group.keys, group_rows(group), with_summaries=with_summaries, density=group.density
        )
