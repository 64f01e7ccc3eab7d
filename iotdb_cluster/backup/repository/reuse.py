"""Decides what a new snapshot can share with an earlier one.

Replicas have different files for the same points, and compaction replaces them. A shard is therefore compared by its
fingerprint. That is valid only within one history: a copied or rolled back cluster can reach the
same position with other data. Without that guarantee, only objects with the same SHA-256 are shared.

Equal points are not equal bytes, so a stored shard is replaced once compaction has erased values that it still holds.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from iotdb_cluster.backup.archive import ArchivedFile, ArchivedShard
from iotdb_cluster.backup.dead_values import PendingErasures
from iotdb_cluster.backup.repository.layout import BackupSnapshot, ObjectListing, Repository
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage import FileInfo, ShardId
from iotdb_cluster.storage.maintenance.file_runs import TIER_BYTES
from iotdb_cluster.storage.shards.fingerprint import FileFingerprint, ShardFingerprint, file_fingerprint, fingerprint_of

logger = logging.getLogger("iotdb_cluster.cluster.backup.repository.reuse")


class BaseSnapshot:
    """The reusable content of an earlier snapshot. The constructor blocks.

    `ancestors` are the snapshots that the cluster's own meta state records, and so belong to its history.
    """

    def __init__(self, repository: Repository, cluster_id: str, ancestors: Collection[str], last_loss: int) -> None:
        snapshots, _ = repository.snapshots()
        self.next_sequence = snapshots[-1].sequence + 1 if snapshots else 1
        self.last_loss = last_loss
        self.root_objects: list[str] = []
        self.archived_count = 0  # objects of the repository in a storage class that cannot be read at once
        self.without_overwrites: set[ShardId] = set()
        self._shards: dict[ShardFingerprint, ArchivedShard] = {}
        self._files: dict[FileFingerprint, ArchivedFile] = {}
        self._similar: dict[tuple[int, int], ArchivedFile] = {}
        if snapshots:
            base = max(reversed(snapshots), key=lambda old: (old.id in ancestors, old.cluster_id == cluster_id))
            self._load(repository, base, base.id in ancestors and base.last_loss == last_loss)

    def _load(self, repository: Repository, base: BackupSnapshot, is_same_history: bool) -> None:
        listing = ObjectListing(repository)
        self.root_objects = base.root_objects
        self.archived_count = listing.archived_count
        for index_file in base.indexes:
            try:
                index = repository.index([index_file])
            except CorruptData as error:
                logger.warning("a group of snapshot %s cannot be reused: %s", base.id, error)
                repository.mark_corrupt(index_file.parts)
                continue
            self._similar.update(((file.size, file.crc32c), file) for file in index.files())
            self.without_overwrites.update(index.without_overwrites)
            for shard in index.shards if is_same_history else ():
                if all(map(listing.is_usable, shard.files.values())):
                    self._shards[_fingerprint(shard)] = shard
                    self._files.update(
                        (file_fingerprint(shard.id, info), shard.files[info.path]) for info in shard.infos()
                    )

    def reusable_shards(
        self, pinned: Iterable[ArchivedShard], without_overwrites: Collection[ShardId]
    ) -> dict[ShardId, ArchivedShard]:
        """Return the stored shards that can stand for pinned ones, whatever their files are. Blocks.

        `pinned` are the shards of all groups, because those of one stored file may have moved apart.
        """
        reusable = {}
        for shard in pinned:
            if (stored := self._shards.get(_fingerprint(shard))) is None:
                continue
            if _pending_work(stored, self.without_overwrites) <= _pending_work(shard, without_overwrites):
                reusable[shard.id] = stored
        return _without_dead_parts(reusable)

    def same_file(self, shard: ArchivedShard, info: FileInfo) -> ArchivedFile | None:
        """Return the stored file that has the same writes of a shard in the same encoding."""
        return self._files.get(file_fingerprint(shard.id, info))

    def candidates(self, file: ArchivedFile) -> tuple[str, ...]:
        """Return the objects of a file that is probably equal. Their SHA-256 decides."""
        similar = self._similar.get((file.size, file.crc32c))
        return () if similar is None else similar.parts


def _pending_work(shard: ArchivedShard, without_overwrites: Collection[ShardId]) -> tuple[PendingErasures, bool]:
    """Return what remains to be erased from a shard's files, and whether it has outgrown shared files that it uses."""
    state = shard.state()
    infos = state.files.values()
    is_outgrown = sum(info.bytes for info in infos if info.is_shared) > TIER_BYTES
    return PendingErasures.of(state, may_overwrite=shard.id not in without_overwrites), is_outgrown


def _without_dead_parts(shards: Mapping[ShardId, ArchivedShard]) -> dict[ShardId, ArchivedShard]:
    """Return the shards that use only shared files whose parts all belong to shards of the result.

    Any other part may hold values that have been deleted since.
    """
    users: dict[tuple[str, ArchivedFile], list[ShardId]] = {}
    used_bytes = Counter[tuple[str, ArchivedFile]]()
    for shard_id, shard in shards.items():
        for info in shard.infos():
            if info.is_shared:
                key = info.path, shard.files[info.path]
                users.setdefault(key, []).append(shard_id)
                used_bytes[key] += info.bytes

    kept = dict(shards)
    incomplete = [(path, file) for (path, file), size in used_bytes.items() if size != file.size]
    while incomplete:
        for shard_id in users.pop(incomplete.pop(), ()):
            if shard_id in kept:
                incomplete += kept.pop(shard_id).files.items()
    return kept


def _fingerprint(shard: ArchivedShard) -> ShardFingerprint:
    return fingerprint_of(shard.id, shard.directory, shard.state())
