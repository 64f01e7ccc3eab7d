"""Counts the points of this node's shards as of given log indexes, and keeps the cache of these counts."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.count_cache import CountCache, ShardContent
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.turns import paced_batches
from iotdb_cluster.runtime.world import Pool, is_file_damage
from iotdb_cluster.storage import ShardId, ShardReader, Store
from iotdb_cluster.storage.read.point_count import count_each, counting_batches
from iotdb_cluster.storage.shard_history import ShardHistory

logger = logging.getLogger(__name__)

EXAMINED_SHARDS_PER_TURN = 100  # whose manifests are decoded, or which are pinned
SWEPT_SHARDS_MAX = 1_000  # entries of the cache whose shards are looked up in one round


class ShardAt(NamedTuple):
    """A shard as of a log index."""

    shard: ShardId
    log_index: int


class LocalCounter:
    """Counts the points of a node's replicas. A shard whose files and deletions are unchanged is not read again."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._cache = CountCache(node.world.files, node.settings.system_path)
        self._unswept: Iterator[ShardId] = iter(())

    async def count(
        self, store: Store, history: ShardHistory, wanted: Collection[ShardAt], check_store: Callable[[], None]
    ) -> dict[ShardAt, int]:
        """Return the counts of those states that the history has, and whose files can be read.

        `check_store` must raise an exception once the store is no longer in use.
        """
        workers = self._node.world.workers
        history.last_index = max((state.log_index for state in wanted), default=0)
        contents: dict[ShardId, ShardContent] = {}
        flushed = []
        async for states in paced_batches(wanted, EXAMINED_SHARDS_PER_TURN):
            check_store()
            for state in states:
                is_current = history.covers(state.shard) and not history.has_changed_after(*state)
                if is_current and (content := contents.get(state.shard) or _flushed_content(store, state.shard)):
                    contents[state.shard] = content
                    flushed.append(state)
        known = await workers.run(self._cache.find, contents.values(), pool=Pool.LONG) if contents else {}
        counts = {state: known[state.shard] for state in flushed if state.shard in known}

        readers: dict[ShardAt, ShardReader] = {}
        async for states in paced_batches([state for state in wanted if state not in counts], EXAMINED_SHARDS_PER_TURN):
            check_store()
            readers |= {state: reader for state in states if (reader := history.reader_at(*state)) is not None}
        if readers:
            counted = await workers.run(self._count_readers, list(dict.fromkeys(readers.values())), pool=Pool.LONG)
            counts |= {state: counted[reader] for state, reader in readers.items() if reader in counted}
        check_store()
        return counts

    def _count_readers(self, readers: Sequence[ShardReader]) -> dict[ShardReader, int]:
        counts = count_readable(readers)
        snapshots = ((reader.snapshot, count) for reader, count in counts.items() if not reader.snapshot.memtables)
        self._cache.record(
            (ShardContent(each.shard, each.instance_id, [file.info for file in each.files], each.tombstones), count)
            for each, count in snapshots
        )
        return counts

    async def maintain_cache(self) -> None:
        """Remove some entries of shards that the node no longer has, and save any changes."""
        workers = self._node.world.workers
        if not self._cache.is_loaded:
            await workers.run(self._cache.load)
        if gone := self._sweep():
            await workers.run(self._cache.forget, gone)
        if self._cache.has_unsaved_changes:
            await workers.run(self._cache.save)

    def _sweep(self) -> list[ShardId]:
        """Return those of the cache's next shards that no replica of this node can read."""
        node = self._node
        if any(node.id in group.nodes and group.id not in node.machines for group in node.meta.state.groups):
            return []  # a replica is still being opened
        swept = list(islice(self._unswept, SWEPT_SHARDS_MAX))
        if not swept:
            self._unswept = self._cache.shards()
            swept = list(islice(self._unswept, SWEPT_SHARDS_MAX))
        stores = [machine.data.store for machine in node.machines.values()]
        return [shard for shard in swept if not any(store.is_readable(shard) for store in stores)]


def _flushed_content(store: Store, shard: ShardId) -> ShardContent | None:
    """Return the files and tombstones of a shard, or None if it is not readable or has changes in memory."""
    instance_id = store.instance_id(shard)
    if instance_id is None or store.oldest_unflushed(shard) is not None:
        return None
    return ShardContent(shard, instance_id, store.files_of(shard), store.tombstones_of(shard))


def count_readable(readers: Sequence[ShardReader]) -> dict[ShardReader, int]:
    """Count the points of distinct readers. Those that fail are left out, and marked if they are corrupt. Blocks."""
    counts: dict[ShardReader, int] = {}
    batches = counting_batches(readers)
    while batches:
        batch = batches.pop()
        try:
            counts.update(zip(batch, count_each(batch), strict=True))
        except SystemFault as error:
            logger.warning("cannot count the points of shard %s: %s", batch[0].shard_id, error)
            if len(batch) > 1:  # some of them may not use the file that has failed
                batches += [[reader] for reader in batch]
            elif is_file_damage(error):
                batch[0].report_corruption(CorruptData(str(error)))
    return counts
