"""Adds a capture of the cluster to a repository as a new snapshot."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing, nullcontext
from datetime import UTC, datetime

import msgspec
from crc32c import crc32c
from msgspec import structs

from iotdb_cluster.backup.archive import (
    ArchivedFile,
    ArchivedShard,
    ArchiveIndex,
    index_group,
    index_shard,
    manifest_paths,
)
from iotdb_cluster.backup.capture import BARRIER_MS, Capture, PinnedCopy, kept_pinned, read_piece
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.repository.layout import PENDING, SNAPSHOTS, SPARES, BackupSnapshot, Repository
from iotdb_cluster.backup.repository.locks import check_lock
from iotdb_cluster.backup.repository.reuse import BaseSnapshot
from iotdb_cluster.backup.repository.stores import is_shared
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.cluster.replicas import NodeContext, SpaceClaim
from iotdb_cluster.cluster.transport.messages import BACKUP_STORE, StoreObject
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.backups import CompletedBackup
from iotdb_cluster.storage import ShardId

# For one object, including the wait for its turn on a slow uplink. A node that hangs loses its connection much sooner.
STORE_MS = 6 * HOUR_MS


def cluster_id_of(state: MetaState) -> str:
    """Return the label of a cluster's snapshots. It derives from a node's random number until a backup records it."""
    return state.backups.cluster_id or f"{state.nodes[0].incarnation & 0xFFFF_FFFF:08x}"


def _last_loss(state: MetaState) -> int:
    return state.losses[-1].meta_index if state.losses else 0


def _pinned_index(capture: Capture, copy: PinnedCopy, manifests: Mapping[str, bytes]) -> ArchiveIndex:
    """Return the schemas and shards of a pinned group, without those of dropped databases."""
    files = copy.files()
    shards = [index_shard(files, path, manifest) for path, manifest in manifests.items()]
    return index_group(files, shards).only(database.id for database in capture.meta.databases(hidden=True))


class _GroupUpload:
    """The index of one pinned group, and its files that the base snapshot lacks."""

    def __init__(
        self, copy: PinnedCopy, pinned: ArchiveIndex, base: BaseSnapshot, reusable: Mapping[ShardId, ArchivedShard]
    ) -> None:
        self.copy = copy
        self.stored: dict[ArchivedFile, ArchivedFile] = {}  # by pinned file
        self._without_overwrites = [
            shard.id
            for shard in pinned.shards
            if shard.id in (base.without_overwrites if shard.id in reusable else copy.listing.without_overwrites)
        ]
        self._unchanged, self._changed = [], ArchiveIndex(pinned.schemas, [])
        for shard in pinned.shards:
            if same_shard := reusable.get(shard.id):
                self._unchanged.append(same_shard)
                continue
            self._changed.shards.append(shard)
            for info in shard.infos():
                if same_file := base.same_file(shard, info):
                    self.stored[shard.files[info.path]] = same_file
        self.missing = [file for file in self._changed.files() if file not in self.stored]

    def index(self) -> ArchiveIndex:
        """Return the group's index, once all missing files are stored."""
        changed = [
            structs.replace(shard, files={path: self.stored[file] for path, file in shard.files.items()})
            for shard in self._changed.shards
        ]
        schemas = {database_id: self.stored[file] for database_id, file in self._changed.schemas.items()}
        shards = sorted([*self._unchanged, *changed], key=lambda shard: shard.id)
        listing = self.copy.listing
        return ArchiveIndex(schemas, shards, list(listing.corrections), listing.shard_maps, self._without_overwrites)


class SnapshotWriter:
    """Writes one snapshot into a repository that is locked with `lock`."""

    def __init__(self, node: NodeContext, repository: Repository, lock: str, base: BaseSnapshot, job: Job) -> None:
        self._node = node
        self._repository = repository
        self._lock = lock
        self._base = base
        self._job = job
        self._generation = self._added_bytes = 0

    @classmethod
    async def prepare(cls, node: NodeContext, repository: Repository, lock: str, job: Job) -> SnapshotWriter:
        """Read the previous snapshot. In a large repository, that can take longer than unused files stay pinned."""
        job.begin_phase("reading the repository", 1, "snapshots")
        await node.meta.barrier(node.deadline(BARRIER_MS))
        state = node.meta.state
        ancestors = {backup.snapshot for backup in state.backups.completed}
        base = await blocking(node.world, BaseSnapshot, repository, cluster_id_of(state), ancestors, _last_loss(state))
        return cls(node, repository, lock, base, job)

    @property
    def archived_count(self) -> int:
        return self._base.archived_count

    async def write(self, capture: Capture) -> CompletedBackup:
        world, repository, base = self._node.world, self._repository, self._base
        cluster_id, last_loss = cluster_id_of(self._node.meta.state), _last_loss(self._node.meta.state)
        if last_loss != base.last_loss:
            raise CallerError(Status.QUERY_PROCESS_ERROR, "data loss was accepted during the backup: start it again")
        self._job.begin_phase("comparing with the repository", len(capture.copies), "groups")
        self._generation = await blocking(world, repository.generation)
        uploads = await self._plan(capture)
        self._job.begin_phase("copying", sum(file.size for upload in uploads for file in upload.missing), "bytes")
        # An upload to S3 may be slow, but ends. A mount that hangs must not keep the files pinned forever.
        async with kept_pinned(self._node, capture.copies) if is_shared(repository.location) else nullcontext():
            await self._store_missing(uploads)
        (meta, *indexes), total = await blocking(world, self._store_metadata, capture, uploads)
        name = (
            f"{datetime.fromtimestamp(capture.taken_ms // 1000, UTC):%Y%m%dT%H%M%SZ}-{world.random.getrandbits(32):08x}"
        )
        sequence = max(base.next_sequence, capture.taken_ms)
        snapshot = BackupSnapshot(
            name, sequence, capture.taken_ms, cluster_id, last_loss, total, self._added_bytes, meta, indexes
        )
        await blocking(world, self._commit, snapshot)
        return CompletedBackup(capture.taken_ms, name, repository.location, total, self._added_bytes)

    async def _plan(self, capture: Capture) -> list[_GroupUpload]:
        """Compare the pinned groups with the base snapshot."""
        world = self._node.world
        groups: list[tuple[PinnedCopy, ArchiveIndex]] = []

        async def read_index(copy: PinnedCopy) -> None:
            groups.append((copy, await blocking(world, _pinned_index, capture, copy, await self._manifests(copy))))
            self._job.done += 1

        def compare() -> list[_GroupUpload]:
            shards = [shard for _, index in groups for shard in index.shards]
            without_overwrites = {shard_id for copy, _ in groups for shard_id in copy.listing.without_overwrites}
            reusable = self._base.reusable_shards(shards, without_overwrites)
            return [_GroupUpload(copy, index, self._base, reusable) for copy, index in groups]

        await for_each(capture.copies, read_index)
        return await blocking(world, compare)

    async def _manifests(self, copy: PinnedCopy) -> dict[str, bytes]:
        files, manifests = await blocking(self._node.world, copy.files), {}

        async def fetch(path: str) -> None:
            manifests[path] = b"".join(
                [await read_piece(self._node, copy.node, piece) for piece in copy.pieces(files[path])]
            )
            copy.check(files[path], crc32c(manifests[path]))

        await for_each(manifest_paths(files), fetch)
        return manifests

    async def _store_missing(self, uploads: list[_GroupUpload]) -> None:
        """Store the files that the repository lacks. Raises NoRoom if they would use this node's disk reserve."""
        location = self._repository.location

        async def copy_group(upload: _GroupUpload) -> None:
            await for_each(upload.missing, lambda file: self._store(claim, upload, file))

        with closing(self._node.copy_space.claim(location)) as claim:
            if not is_shared(location):
                sizes = (file.size for upload in uploads for file in upload.missing if not self._base.candidates(file))
                await blocking(self._node.world, claim.require, sizes)
            await for_each(uploads, copy_group, len(uploads))

    async def _store(self, claim: SpaceClaim, upload: _GroupUpload, file: ArchivedFile) -> None:
        candidates = self._base.candidates(file)
        node, source, location = self._node, upload.copy.node, self._repository.location
        uploader = source if is_shared(location) else node.id
        names, crc = [], 0
        for number, piece in enumerate(upload.copy.pieces(file)):
            request = StoreObject(
                location, self._lock, self._generation, source, piece, crc, candidates[number : number + 1]
            )
            if not candidates:  # otherwise the repository has this content already
                await blocking(node.world, claim.check, piece.length)
            stored = await node.send(uploader, BACKUP_STORE, request, STORE_MS)
            claim.consume(stored.added_bytes)
            names.append(stored.name)
            crc = stored.crc32c
            self._added_bytes += stored.added_bytes
            self._job.done += piece.length
        upload.copy.check(file, crc)
        upload.stored[file] = structs.replace(file, parts=tuple(names))

    def _store_metadata(self, capture: Capture, uploads: list[_GroupUpload]) -> tuple[list[ArchivedFile], int]:
        """Store the meta state and the indexes. Return their files, and the size of the whole snapshot."""
        indexes, files = [upload.index() for upload in uploads], []
        for data in (capture.meta.dump(for_backup=True), *map(msgspec.msgpack.encode, indexes)):
            file, added_bytes = self._repository.put_compressed(data, self._generation, self._base.root_objects)
            files.append(file)
            self._added_bytes += added_bytes
        return files, sum(file.size for file in set(files).union(*(index.files() for index in indexes)))

    def _commit(self, snapshot: BackupSnapshot) -> None:
        """Publish the snapshot. A prune that removes the lock after the check finds the pending record. (R)"""
        self._repository.put_snapshot(PENDING, snapshot)
        try:
            check_lock(self._repository, self._lock)
            self._repository.put_snapshot(SNAPSHOTS, snapshot)
            self._repository.put_snapshot(SPARES, snapshot)
        finally:
            self._repository.store.delete(PENDING, snapshot.id)
