"""Finds the shards and files of a snapshot that its receiver has already. See docs/design/unchanged-shards.md.

The leader describes its shards. The member pins those with the same fingerprint, verifies their files and counts their
points. If the leader counts as many, the member's own files enter the snapshot as hard links.
"""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import count

from crc32c import crc32c

from iotdb_cluster.cluster.replicas.staging import LocalFiles, SnapshotFile
from iotdb_cluster.cluster.transport import MatchedShards, OfferedShard
from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.data.copies import SHARED_DIRECTORY, SHARED_MANIFEST, chunk_path, manifest_path
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.world import Pool, World
from iotdb_cluster.storage import FileInfo, ShardId, Store
from iotdb_cluster.storage.disk.filenames import parse_chunk_name
from iotdb_cluster.storage.disk.manifest import manifest_bytes
from iotdb_cluster.storage.disk.verification import verify_chunk_file
from iotdb_cluster.storage.read.flushed_shard import FlushedShard
from iotdb_cluster.storage.read.pinned_section import PinnedSection
from iotdb_cluster.storage.read.point_count import count_points
from iotdb_cluster.storage.sections import SectionKey, section_of
from iotdb_cluster.storage.shards.fingerprint import file_fingerprint
from iotdb_cluster.storage.shared.files import SharedManifestWriter

logger = logging.getLogger(__name__)

MATCHED_SHARDS_MAX = tunable(100, tests=(1, 3))  # in one request
MATCHED_BYTES = 512 * MIB  # a request ends with the shard that reaches this size, since the member reads the files


def _count_points(shard: FlushedShard) -> int | None:
    try:
        return count_points(shard.reader)
    except SystemFault as error:
        logger.warning("shard %s is copied, because its points cannot be counted: %s", shard.id, error)
        return None


# --- the leader -------------------------------------------------------------------------------------------------------


async def find_unchanged(
    world: World,
    data: DataGroup,
    shards: Iterable[FlushedShard],
    ask_member: Callable[[list[OfferedShard]], Awaitable[MatchedShards]],
) -> set[str]:
    """Return the names of the pinned shards that a member may keep."""
    unchanged = set()
    for batch in _batches(shards):
        theirs = (await ask_member([_describe(data, shard) for shard in batch])).point_counts
        matched = [shard for shard in batch if shard.name in theirs]
        ours: list[int | None] = await world.workers.run(list, map(_count_points, matched), pool=Pool.LONG)
        for shard, points in zip(matched, ours, strict=True):
            if points == theirs[shard.name]:
                unchanged.add(shard.name)
            else:
                logger.warning(
                    "shard %s is sent: it has %s points, the member's %d", shard.id, points, theirs[shard.name]
                )
    return unchanged


def _batches(shards: Iterable[FlushedShard]) -> Iterator[list[FlushedShard]]:
    batch: list[FlushedShard] = []
    batch_bytes = 0
    for shard in shards:
        batch.append(shard)
        batch_bytes += sum(info.bytes for info in shard.state.files.values())
        if len(batch) == MATCHED_SHARDS_MAX or batch_bytes >= MATCHED_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
    if batch:
        yield batch


def _describe(data: DataGroup, shard: FlushedShard) -> OfferedShard:
    listed = data.shards().get(shard.id)
    # An accepted loss raises the epoch in the meta state first.
    epoch = 0 if listed is None else max(data.logged_epoch(listed.slot), data.meta_epoch_of(listed.slot))
    files = {chunk_path(shard.name, info): file_fingerprint(shard.id, info) for info in shard.state.files.values()}
    return OfferedShard(shard.name, shard.fingerprint, shard.state.opened, epoch, files)


# --- the member -------------------------------------------------------------------------------------------------------


def _has_same_history(data: DataGroup, offered: OfferedShard) -> bool:
    """Return whether positions mean the same here and at the leader. After a loss, a log can use them again."""
    listed = data.shards().get(offered.fingerprint.shard)
    return listed is not None and data.logged_epoch(listed.slot) == offered.slot_epoch


def unflushed_matches(store: Store, shards: Iterable[OfferedShard]) -> set[ShardId]:
    """Return the shards that have the offered fingerprint only once they are flushed."""
    equal = (shard.fingerprint for shard in shards if store.fingerprint(shard.fingerprint.shard) == shard.fingerprint)
    return {fingerprint.shard for fingerprint in equal if store.flushed(fingerprint.shard) < fingerprint.last_change}


class KeptShards:
    """The shards and files that a replica contributes to one transfer of a snapshot. Use it on the event loop.

    `verified` has the (path, CRC32C) of the files that were found intact. It outlives the transfer, so that another
    attempt does not read them again.
    """

    def __init__(self, world: World, data: DataGroup, verified: set[tuple[str, int]]) -> None:
        self._world = world
        self._data = data
        self._verified = verified
        self._damaged: set[str] = set()  # paths; a shared file would otherwise be read for each of its shards
        self._pinned: list[PinnedSection] = []
        self._matched: dict[str, tuple[PinnedSection, ShardId]] = {}  # by the shard's name in the snapshot
        self._identical: dict[str, str] = {}  # local paths of files, by their paths in the snapshot

    async def match(self, shards: Iterable[OfferedShard]) -> MatchedShards:
        """Compare offered shards with the local ones, and pin those that can contribute."""
        store = self._data.store
        sections = Memo[SectionKey, PinnedSection](store.pin_section)
        candidates = []
        for offered in shards:
            shard_id = offered.fingerprint.shard
            if store.is_readable(shard_id):
                store.kept_for_snapshot.add(shard_id)
                candidates.append((offered, sections[section_of(shard_id)], _has_same_history(self._data, offered)))
        self._pinned += sections.values()
        return await self._world.workers.run(self._inspect, candidates, pool=Pool.LONG)

    def _inspect(self, candidates: Iterable[tuple[OfferedShard, PinnedSection, bool]]) -> MatchedShards:
        point_counts = {}
        shards_by_id = _last_decoded()
        for offered, section, has_same_history in candidates:
            own = shards_by_id(section)[offered.fingerprint.shard]
            is_equal = has_same_history and (own.fingerprint, own.state.opened) == (offered.fingerprint, offered.opened)
            infos = own.state.files.values()
            if is_equal and all(map(self._is_intact, infos)) and (points := _count_points(own)) is not None:
                point_counts[offered.name] = points
                self._matched[offered.name] = section, own.id
            own_files = {file_fingerprint(own.id, info): info for info in infos}
            for path, fingerprint in offered.files.items():
                if (info := own_files.get(fingerprint)) is not None and self._is_intact(info):
                    self._identical[path] = info.path
        return MatchedShards(point_counts)

    def _is_intact(self, info: FileInfo) -> bool:
        if (info.path, info.crc32c) not in self._verified and info.path not in self._damaged:
            try:
                for _ in verify_chunk_file(self._world.files, info):
                    interruption_point()
            except SystemFault as error:
                logger.warning("a snapshot will replace a corrupt file: %s", error)
                self._damaged.add(info.path)
            else:
                self._verified.add((info.path, info.crc32c))
        return info.path not in self._damaged

    def local_files(self, offered: Sequence[SnapshotFile], kept: Collection[str]) -> LocalFiles:
        """Return the files of the `kept` shards, and the offered ones that exist here. May be called on a worker.

        Raises CorruptData if one of these shards was not matched.
        """
        links = {file: self._identical[file.path] for file in offered if file.path in self._identical}
        manifests = {}
        # Each replica numbers its shared files by itself, so the local ones get numbers that the offer does not use.
        numbers = {source: number for file, source in links.items() if (number := _shared_number(file))}
        unused_numbers = count(max(map(_shared_number, offered), default=0) + 1)
        if missing := set(kept).difference(self._matched):
            raise CorruptData(f"a snapshot omits the shard {min(missing)}, which this replica does not have")
        shared_manifest = SharedManifestWriter()  # an offer that omits shards has none
        shards_by_id = _last_decoded()
        for name in sorted(kept, key=lambda name: self._matched[name][1]):
            section, shard_id = self._matched[name]
            state = shards_by_id(section)[shard_id].state
            infos = dict(state.files)
            for key, info in state.files.items():
                if info.part_of is not None:
                    if info.path not in numbers:
                        numbers[info.path] = next(unused_numbers)
                    infos[key] = info._replace(part_of=(numbers[info.path], info.whole_bytes))
                links[SnapshotFile(chunk_path(name, infos[key]), info.whole_bytes, info.crc32c)] = info.path
            if not shared_manifest.take(name, replace(state, files=infos)):
                manifests[manifest_path(name)] = manifest_bytes(replace(state, files=infos))
        manifests[SHARED_MANIFEST] = shared_manifest.content()
        contents = {SnapshotFile(path, len(data), crc32c(data)): data for path, data in manifests.items() if data}
        return LocalFiles(links, contents)

    def unpin(self) -> None:
        """Release the files, which have been linked or are not needed. Their compaction stays paused."""
        self._matched.clear()
        self._identical.clear()
        while self._pinned:
            self._pinned.pop().release()

    def close(self) -> None:
        """Release the files, and resume their compaction."""
        self.unpin()
        self._data.store.kept_for_snapshot.clear()


def _last_decoded() -> Callable[[PinnedSection], dict[ShardId, FlushedShard]]:
    """Return a function that decodes the shards of a section, and keeps only those of the last one."""
    return lru_cache(1)(lambda section: {shard.id: shard for shard in section.shards()})


def _shared_number(file: SnapshotFile) -> int:
    """Return the number of a shared file, or 0 for any other file."""
    directory, name = posixpath.split(file.path)
    return (parse_chunk_name(name) or 0) if directory == SHARED_DIRECTORY else 0
