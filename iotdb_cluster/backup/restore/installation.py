"""Installs the files of one database of a backup, shard by shard, and finds the time partitions that need inserts."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from iotdb_cluster.backup.archive import Archive, ArchivedShard
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.restore.checksums import COMPARISON_PAUSE_S, COMPARISONS_MAX, StoredChecksums
from iotdb_cluster.backup.restore.delivery import DamagedDownload, ShardDelivery, is_transient
from iotdb_cluster.backup.restore.inspection import ShardInspector
from iotdb_cluster.backup.restore.reasons import InsertReason
from iotdb_cluster.backup.restore.rows import RestoredCounts
from iotdb_cluster.backup.restore.scratch import ScratchFiles, readable_together
from iotdb_cluster.backup.retries import retry_copy
from iotdb_cluster.backup.workers import TRANSFERS_MAX, blocking, for_each
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import RestoredShard
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.coordinator.write.database_loader import DatabaseLoader, ShardPlacement
from iotdb_cluster.data.entries import InstalledCounts, InstallShard
from iotdb_cluster.data.shards import ShardMap
from iotdb_cluster.partition.buckets import UNDIVIDED, BucketLayout
from iotdb_cluster.storage import FileInfo, ShardId, ShardReader, Store
from iotdb_cluster.storage.chunk.renaming import DeviceRenamer
from iotdb_cluster.storage.maintenance.file_runs import TIER_BYTES, is_largely_shared
from iotdb_cluster.storage.maintenance.rewrite import SPLIT_SHARDS_MAX
from iotdb_cluster.storage.maintenance.standalone import separate_shards, standalone_files
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot

logger = logging.getLogger(__name__)

CONCURRENT_BYTES_MAX = 256 * MIB  # of the shards in the scratch directory, unless there is only one
RETRY_MS = 60_000  # how long a step is repeated after its first failure
DOWNLOADS_MAX = 3  # of a batch whose files this node's disk keeps damaging
_BACKOFF = Backoff(first_ms=200, longest_ms=1_000)


class RestoreServices(NamedTuple):
    """The services of a node with which its restores reach the replicas."""

    checksums: StoredChecksums
    delivery: ShardDelivery


@dataclass(eq=False, repr=False)
class FileInstallation:
    """One attempt to install the shards of a database whose series exist.

    After `run`, `reasons` has the time partitions that still need their rows, and the counts are those of the others.
    """

    _node: NodeContext
    _services: RestoreServices
    _archive: Archive
    _scratch: ScratchFiles
    _inspector: ShardInspector
    _loader: DatabaseLoader
    _job: Job

    def __post_init__(self) -> None:
        self.reasons: dict[int, InsertReason] = {}
        self.counts = RestoredCounts()
        self.resumed_points = 0
        self._source = self._inspector.database
        self._target = self._loader.target()
        self._shard_map = self._archive.index.shard_maps.get(self._source.id, ShardMap(b"", {}))
        self._renamer = DeviceRenamer(self._node.world.files, self._source.path, self._target.path)
        self._layouts: dict[int, BucketLayout] = {}
        self._sizes: dict[int, int] = {}  # by shard key, of the shards to install
        # A repeated step keeps its token, so that a replica that has the files does not stage them again.
        self._token = self._node.world.random.getrandbits(63)

    async def run(self, partitions: Mapping[int, Sequence[ArchivedShard]]) -> None:
        """Install and verify the shards of these time partitions, except those that an earlier attempt installed."""
        earlier = await self._stored_shards()
        shards = await blocking(self._node.world, self._plan, partitions, earlier)
        # Finished work is left out of the progress, where it would distort the time remaining.
        self._job.total -= sum(size for key, size in self._sizes.items() if key in earlier)
        for partition in self._layouts if earlier else ():
            await self._scratch.finish(shard for shard in partitions[partition] if shard.id.shard_key in earlier)
            await asyncio.sleep(0)
        batches = await blocking(self._node.world, self._batches, shards)
        largest_bytes = await blocking(self._node.world, lambda: max(map(self._size_of, batches), default=1))
        await for_each(batches, self._install, max(1, min(CONCURRENT_BYTES_MAX // largest_bytes, TRANSFERS_MAX)))
        stored = await self._verify() if shards else earlier
        for key, size in self._sizes.items():
            if key_partition(key) in self.reasons:
                self._job.total += size
            elif (counts := stored[key].installed) is not None:
                self.counts.add(RestoredCounts(counts.points, counts.rows, counts.expired))
                self.resumed_points += counts.points if key in earlier else 0

    def _plan(
        self, partitions: Mapping[int, Sequence[ArchivedShard]], earlier: Mapping[int, RestoredShard]
    ) -> list[ArchivedShard]:
        """Return the shards that remain to be installed, in the order of time."""
        in_use = {key_partition(key) for key, shard in earlier.items() if not shard.is_complete}
        remaining = []
        for partition, shards in partitions.items():
            layout = self._layout_of(partition, shards)
            if isinstance(layout, InsertReason):
                self.reasons[partition] = layout
            elif partition in in_use:
                self.reasons[partition] = InsertReason.IN_USE
            else:
                self._layouts[partition] = layout
                self._sizes.update((shard.id.shard_key, shard.size()) for shard in shards)
                remaining += [shard for shard in shards if shard.id.shard_key not in earlier]
        return remaining

    def _layout_of(self, partition: int, shards: Sequence[ArchivedShard]) -> BucketLayout | InsertReason:
        """Return the layout in which a partition's files can be installed, or why they are not."""
        if all(shard.size() <= TIER_BYTES and all(info.part_of for info in shard.infos()) for shard in shards):
            return InsertReason.SMALL
        if not len(self._inspector.schema):
            return InsertReason.UNDECLARED
        if not any(key_bucket(shard.id.shard_key) for shard in shards):
            return UNDIVIDED
        if (spread := self._shard_map.partitions.get(partition)) is None:
            return InsertReason.UNKNOWN_BUCKETS
        hashed_paths = {self._source.hashed_path or self._source.path, self._target.hashed_path or self._target.path}
        if len(hashed_paths) > 1 or self._node.meta.state.slot_map.is_pinned(self._target.path):
            return InsertReason.OTHER_BUCKETS
        return BucketLayout(spread.buckets, spread.fill)

    def _batches(self, shards: Sequence[ArchivedShard]) -> list[list[ArchivedShard]]:
        """Return a batch for each shard, except that neighbors in shared files are separated in one pass."""
        batches: list[list[ArchivedShard]] = []
        for bucket in readable_together(shards):
            sharing: list[ArchivedShard] = []
            for shard in bucket:
                if not is_largely_shared(shard.infos()):
                    batches.append([shard])
                elif 0 < len(sharing) < SPLIT_SHARDS_MAX and self._size_of([*sharing, shard]) <= CONCURRENT_BYTES_MAX:
                    sharing.append(shard)
                else:
                    sharing = [shard]
                    batches.append(sharing)
        return sorted(batches, key=lambda batch: key_partition(batch[0].id.shard_key))

    def _size_of(self, shards: Sequence[ArchivedShard]) -> int:
        return sum(self._sizes[shard.id.shard_key] for shard in shards)

    async def _install(self, batch: Sequence[ArchivedShard]) -> None:
        remaining_bytes = self._size_of(batch)

        def on_download(size: int) -> None:
            nonlocal remaining_bytes
            step = min(size // 2, remaining_bytes)  # the other half stands for the copy to the replicas
            remaining_bytes -= step
            self._job.done += step

        placements = {shard.id: place for shard in batch if (place := await self._place(shard.id)) is not None}
        if shards := [shard for shard in batch if shard.id in placements]:
            await self._download_and_install(shards, placements, on_download)
        await self._scratch.finish(shard for shard in shards if key_partition(shard.id.shard_key) not in self.reasons)
        self._job.done += remaining_bytes

    async def _download_and_install(
        self,
        shards: Sequence[ArchivedShard],
        placements: Mapping[ShardId, ShardPlacement],
        on_download: Callable[[int], None],
    ) -> None:
        """Install a batch. While it waits for space, it keeps no files of its own, which other batches may need."""
        remaining = list(shards)
        damaged_downloads = 0

        async def attempt() -> None:
            self._loader.target()  # raises if the restore was aborted meanwhile
            async with self._scratch.open(tuple(remaining), on_download) as (store, readers):
                contents = [readers[0].snapshot]
                if len(shards) > 1:  # not `remaining`: all files with one token must be divided in the same way
                    contents = await blocking(self._node.world, separate_shards, store, readers)
                for reader, content in zip(readers, contents, strict=True):
                    if reason := await self._try_install(store, reader, content, placements[content.shard]):
                        self.reasons[key_partition(content.shard.shard_key)] = reason
                    del remaining[0]

        def may_retry(error: Exception) -> bool:
            nonlocal damaged_downloads
            damaged_downloads += 1
            return isinstance(error, DamagedDownload) and damaged_downloads < DOWNLOADS_MAX

        await retry_copy(self._node, self._job, f"the restore of shard {shards[0].id}", attempt, may_retry)

    async def _place(self, shard: ShardId) -> ShardPlacement | None:
        """List a shard in the target's schema slot. Return None if its time partition needs inserts."""
        partition = key_partition(shard.shard_key)
        if partition in self.reasons:
            return None
        placement = await self._retry(
            partial(self._loader.list_shard, shard.shard_key, self._layouts[partition], self._shard_map.first_devices)
        )
        if placement is None:
            self.reasons[partition] = InsertReason.OTHER_BUCKETS
        return placement

    async def _try_install(
        self, store: Store, reader: ShardReader, content: ShardSnapshot, placement: ShardPlacement
    ) -> InsertReason | None:
        """Install the files of `content`. `reader` has the same points in the backup's original files."""
        world = self._node.world
        prepared = await blocking(world, self._prepare, store, reader, content, placement)
        if isinstance(prepared, InsertReason):
            return prepared
        files, counts = prepared
        body = InstallShard(placement.opening, self._token, counts)
        target = ShardId(self._target.id, content.shard.shard_key)
        install = partial(self._services.delivery.install, target, placement.slot, files, body)
        return None if await self._retry(install, f"the delivery of shard {target}") else InsertReason.IN_USE

    def _prepare(
        self, store: Store, reader: ShardReader, content: ShardSnapshot, placement: ShardPlacement
    ) -> tuple[list[FileInfo], InstalledCounts] | InsertReason:
        """Turn a downloaded shard into the files to install, and count their points. Blocks."""
        bucket = key_bucket(reader.snapshot.shard.shard_key)
        with standalone_files(store, content) as files:
            if not all(map(self._renamer.can_rename, files)):
                return InsertReason.OLD_FILES
            groups = self._inspector.groups_of(files)
            if not all(group.is_declared() for group in groups):
                return InsertReason.UNDECLARED
            if not all(group.is_in_bucket(bucket, placement.layout, placement.first_devices) for group in groups):
                return InsertReason.OTHER_BUCKETS
            counts = self._inspector.count(reader, groups)
            return list(map(self._renamer.rename, files)), counts

    async def _verify(self) -> dict[int, RestoredShard]:
        """Return the shards as their leaders have them. Partitions without the backup's count are left to inserts."""
        for _ in range(COMPARISONS_MAX):
            stored = await self._stored_shards()
            keys = self._sizes.keys() | {key for key, shard in stored.items() if shard.stored_points}
            differing = {key_partition(key) for key in keys if key not in stored or not stored[key].is_complete}
            differing &= self._layouts.keys() - self.reasons.keys()
            if not differing:
                break
            await asyncio.sleep(COMPARISON_PAUSE_S)
        self.reasons.update(dict.fromkeys(differing, InsertReason.CHANGED))
        return stored

    async def _stored_shards(self) -> dict[int, RestoredShard]:
        return await self._retry(partial(self._services.checksums.shards_of, self._target.id))

    async def _retry[T](self, step: Callable[[], Awaitable[T]], name: str = "a step of the restore") -> T:
        """Repeat a step while leaders change, slots move or replicas are repaired."""
        patience = None
        failures = 0
        while True:
            self._loader.target()
            try:
                result = await step()
            except CallerError as error:
                patience = patience or self._node.deadline(RETRY_MS)
                if patience.passed or not is_transient(error):
                    raise
                logger.info("a step of the restore is repeated: %s", error.message)
                failures += 1
                usual_ms = _BACKOFF.pause_ms(failures, self._node.world.random)
                pause_ms = self._node.copy_failures.record(name, error, usual_ms, lambda: not self._job.ended)
            else:
                self._node.copy_failures.clear(name)
                return result
            await asyncio.sleep(pause_ms / 1000)
