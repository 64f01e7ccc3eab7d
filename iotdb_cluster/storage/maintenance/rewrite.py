"""Writes the live rows of shard snapshots into a new chunk file: the common part of flush and compaction."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.chunk.multi_device_writer import DeviceSlice
from iotdb_cluster.storage.chunk.stored_devices import StoredDevices
from iotdb_cluster.storage.chunk.summary_writer import are_summaries_worthwhile
from iotdb_cluster.storage.chunk.writer import ChunkWriter
from iotdb_cluster.storage.maintenance.file_runs import total_bytes
from iotdb_cluster.storage.maintenance.untouched import untouched_devices
from iotdb_cluster.storage.read.inventory import Inventory, InventoryGroup
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

FAST_DEVICE_ROWS_MIN = tunable(2_048, tiny_pages=3)  # in one file
SPLIT_SHARDS_MAX = tunable(16, tests=(2,))  # of one `split`; each has an open file and an unfinished page in memory


def rewrite(
    writer: ChunkWriter,
    readers: Sequence[SnapshotReader],
    on_rows: Callable[[Int64Array], None] | None = None,
) -> Iterator[None]:
    """Write the live rows of shards to a chunk file, yielding between steps of bounded size.

    The shards must have disjoint, ascending time ranges. `on_rows` receives the times of all rows that are written.
    Without it, the pages of devices that need no change are copied.
    """
    inventory = Inventory(readers)

    def merged(group: InventoryGroup, positions: Int64Array) -> Iterator[DeviceSlice]:
        for piece in inventory.scan(replace(group, positions=positions)) if len(positions) else ():
            if on_rows is not None:
                on_rows(piece.times)
            yield piece.positions, piece.counts, piece.rows

    def slices(group: InventoryGroup, untouched: Sequence[StoredDevices]) -> Iterator[DeviceSlice]:
        done = 0
        for stored in untouched:
            begin = int(group.positions.searchsorted(stored.devices[0]))
            yield from merged(group, group.positions[done:begin])
            yield stored
            done = begin + len(stored.devices)
        yield from merged(group, group.positions[done:])

    may_copy = on_rows is None
    row_counts = inventory.row_counts()
    for group, with_summaries in _divide_by_rate(inventory.groups(), row_counts):
        untouched = untouched_devices(group, writer.level, with_summaries=with_summaries) if may_copy else []
        yield from writer.write_multi_device_groups(
            inventory.names, group.keys, slices(group, untouched), with_summaries=with_summaries, density=group.density
        )


def split(writers: Sequence[ChunkWriter], readers: Sequence[SnapshotReader]) -> Iterator[None]:
    """Write the live rows of each shard to a file of its own, yielding between steps of bounded size.

    The shards must have only files, with disjoint, ascending time ranges. A page of a shared file has rows of many
    shards, so a `rewrite` of each would decode it again and again.
    """
    inventory = Inventory(readers)
    starts = np.array([min(file.info.first_time for file in reader.snapshot.files) for reader in readers])
    sizes = [total_bytes(reader.snapshot.files) for reader in readers]
    rows_per_file = np.ceil(inventory.row_counts() * (max(sizes) / sum(sizes))).astype(np.int64)

    for group, with_summaries in _divide_by_rate(inventory.groups(), rows_per_file):
        # Each step of an output takes the one slice that is in `handover`. None ends its group.
        handover = deque[DeviceSlice | None]()
        outputs = [
            writer.write_multi_device_groups(
                inventory.names,
                group.keys,
                iter(handover.popleft, None),
                with_summaries=with_summaries,
                density=group.density,
            )
            for writer in writers
        ]
        for piece in inventory.scan(group):
            owners = starts.searchsorted(piece.times, "right") - 1
            for number, output in enumerate(outputs):
                if (own := piece.where(owners == number)) is not None:
                    handover.append((own.positions, own.counts, own.rows))
                    yield next(output)
        for output in outputs:
            handover.append(None)
            yield from output
            yield


def _divide_by_rate(groups: Sequence[InventoryGroup], row_counts: Int64Array) -> Iterator[tuple[InventoryGroup, bool]]:
    """Yield the groups to write, and whether each gets summaries. A few fast devices among slow ones get their own."""
    for group in groups:
        rows = row_counts[group.positions] * group.density
        is_fast = rows >= FAST_DEVICE_ROWS_MIN
        if are_summaries_worthwhile(rows) or not are_summaries_worthwhile(rows[is_fast]):
            yield group, are_summaries_worthwhile(rows)
        else:
            yield replace(group, positions=group.positions[is_fast]), True
            yield replace(group, positions=group.positions[~is_fast]), False
