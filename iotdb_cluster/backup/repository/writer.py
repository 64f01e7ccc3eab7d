"""Adds a capture of the cluster to a repository as a new snapshot."""

from __future__ import annotations

import asyncio
from collections import ChainMap, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import NamedTuple

from iotdb_cluster.backup.archive import ArchivedFile, ArchiveIndex, index_group, is_shared_path
from iotdb_cluster.backup.capture import BARRIER_MS, Capture, PinnedCopy, kept_pinned
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.pinned_group import PinnedGroup, open_groups
from iotdb_cluster.backup.repository.base_snapshot import BaseSnapshot
from iotdb_cluster.backup.repository.comparison import Comparison, SectionPlan
from iotdb_cluster.backup.repository.history import ClaimMaker, SnapshotClaim, check_rivals
from iotdb_cluster.backup.repository.index import Inventory, SectionEntry
from iotdb_cluster.backup.repository.index_writer import IndexWriter
from iotdb_cluster.backup.repository.layout import PENDING, SNAPSHOTS, SPARES, BackupSnapshot, Repository, time_label
from iotdb_cluster.backup.repository.locks import RELEASE_S_MAX, check_lock
from iotdb_cluster.backup.repository.reuse import ShardMatch
from iotdb_cluster.backup.repository.stores import is_shared
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.cluster.replicas import NodeContext, SpaceClaim
from iotdb_cluster.cluster.slot_moves import ListedFile
from iotdb_cluster.cluster.transport.messages import BACKUP_STORE, StoreObject
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.backups import CompletedBackup

# For one object, including the wait for its turn on a slow uplink. A node that hangs loses its connection much sooner.
STORE_MS = 6 * HOUR_MS


def _last_loss(state: MetaState) -> int:
    return state.losses[-1].meta_index if state.losses else 0


class _GroupUpload:
    """The files of one pinned group that the base snapshot lacks. The constructor and the methods block.

    Schemas and shared files are `common`, and are stored first. Each other file is stored with its section.
    """

    def __init__(
        self, group: PinnedGroup, plans: Iterable[SectionPlan], database_ids: Collection[int], index: IndexWriter
    ) -> None:
        self.group = group
        self.index = index
        self.unchanged: list[SectionEntry] = []
        self.compared: deque[SectionPlan] = deque()  # first those with missing files, before the copy counts as idle
        self.stored: dict[str, ArchivedFile] = {}  # the common files, by path
        self._schemas = index_group(group.checkpoint, ()).only(database_ids).schemas
        common = {file.parts[0]: group.listed(0, file) for file in self._schemas.values()}
        self.sizes: list[int] = []  # of all missing files
        self.checksums: list[int] = []
        for plan in plans:
            if plan.unchanged:
                self.unchanged.append(plan.unchanged)
                continue
            matches = plan.matches()
            if own_files := self.own_files(plan, matches):
                self._count(own_files)
                self.compared.appendleft(plan)
            else:
                self.compared.append(plan)
            for match in matches:
                for path in filter(is_shared_path, () if match.substitute else match.pinned.shard.files):
                    if path in match.same_files:
                        self.stored[path] = match.same_files[path]
                    elif path not in common:
                        common[path] = group.listed(plan.index, match.pinned.shard.files[path])
        self.common = [file for path, file in common.items() if path not in self.stored]
        self._count(self.common)

    def _count(self, files: Sequence[ListedFile]) -> None:
        self.sizes += (file.size for file in files)
        self.checksums += (file.crc32c for file in files)

    def own_files(self, plan: SectionPlan, matches: Iterable[ShardMatch]) -> list[ListedFile]:
        """Return the missing files of a section that are not common."""
        return [
            self.group.listed(plan.index, file)
            for match in matches
            if match.substitute is None
            for path, file in match.pinned.shard.files.items()
            if path not in match.same_files and not is_shared_path(path)
        ]

    def finish(self) -> ArchivedFile:
        """Complete the group's index, once all sections are stored, and return its root."""
        for entry in self.unchanged:
            self.index.keep_section(entry)
        listing = self.group.copy.listing
        schemas = {database_id: self.stored[file.parts[0]] for database_id, file in self._schemas.items()}
        return self.index.finish(ArchiveIndex(schemas, [], list(listing.corrections), listing.shard_maps))


class _Start(NamedTuple):
    """The repository as a backup has found it. `seen_ids` also has the pending and the unreadable snapshots."""

    base: BaseSnapshot
    generation: int
    snapshot_ids: list[str]
    seen_ids: set[str]


class SnapshotWriter:
    """Writes one snapshot into a repository that is locked with `lock`."""

    def __init__(
        self, node: NodeContext, repository: Repository, lock: str, start: _Start, claim: SnapshotClaim, job: Job
    ) -> None:
        self._node = node
        self._repository = repository
        self._lock = lock
        self._start = start
        self._base = start.base
        self._generation = start.generation
        self.claim = claim
        self._job = job
        self._added_bytes = 0

    @classmethod
    async def prepare(
        cls, node: NodeContext, repository: Repository, lock: str, job: Job, make_claim: ClaimMaker
    ) -> SnapshotWriter:
        """Read the previous snapshot. In a large repository, that can take longer than unused files stay pinned."""
        job.begin_phase("reading the repository", 1, "snapshots")
        world = node.world
        generation = await blocking(world, repository.generation)
        pending_ids = await blocking(world, repository.listed_ids, PENDING)
        names = await blocking(world, repository.snapshot_names)
        snapshots, _ = await blocking(world, repository.snapshots, names)
        await node.meta.barrier(node.deadline(BARRIER_MS))
        claim = await make_claim(node, snapshots)

        snapshot_ids = [snapshot.id for snapshot in snapshots]
        if not names.recorded:  # a prune may then delete the leftovers of a first backup that fails
            await blocking(world, repository.record_snapshots, snapshot_ids, generation)
        state = node.meta.state
        ancestors = {backup.snapshot for backup in state.backups.completed}
        base = await blocking(
            world, BaseSnapshot, repository, snapshots, claim.cluster_id, ancestors, _last_loss(state)
        )
        return cls(node, repository, lock, _Start(base, generation, snapshot_ids, names.all | pending_ids), claim, job)

    @property
    def archived_count(self) -> int:
        return self._base.listing.archived_count

    @property
    def earlier_sources(self) -> Mapping[int, int]:
        """The nodes whose files the base snapshot has, by group."""
        return self._base.sources

    async def write(self, capture: Capture) -> CompletedBackup:
        world, repository, base = self._node.world, self._repository, self._base
        last_loss = _last_loss(self._node.meta.state)
        if last_loss != base.last_loss:
            raise CallerError(Status.QUERY_PROCESS_ERROR, "data loss was accepted during the backup: start it again")
        # A request to S3 may be slow, but ends. A mount that hangs must not keep the files pinned forever.
        async with kept_pinned(self._node, capture.copies) if is_shared(repository.location) else nullcontext():
            uploads = await self._plan(capture)
            await self._store_missing(uploads)
        (meta, *indexes), total = await blocking(world, self._store_metadata, capture, uploads)
        await blocking(world, repository.allow_divided_indexes)
        name = f"{time_label(capture.taken_ms)}-{self.claim.suffix}"
        snapshot = BackupSnapshot(
            id=name,
            sequence=max(base.next_sequence, capture.taken_ms),
            taken_ms=capture.taken_ms,
            cluster_id=self.claim.cluster_id,
            last_loss=last_loss,
            bytes=total,
            added_bytes=self._added_bytes,
            meta=meta,
            indexes=indexes,
            pinned_ms=capture.pinned_ms,
            sources={copy.group: copy.node for copy in capture.copies},
            inodes=self.claim.inodes,
        )
        await self._commit(snapshot)
        return CompletedBackup(capture.taken_ms, name, repository.location, total, self._added_bytes)

    async def _plan(self, capture: Capture) -> list[_GroupUpload]:
        """Compare the pinned groups with the base snapshot, leaving out dropped databases."""
        world = self._node.world
        database_ids = {database.id for database in capture.meta.databases(hidden=True)}
        groups = await open_groups(self._node, capture.copies)
        plans = await Comparison(world, self._base, self._job).run(groups, database_ids)

        def plan_upload(group: PinnedGroup) -> _GroupUpload:
            index = IndexWriter(self._repository, self._base, self._generation)
            return _GroupUpload(group, (plan for plan in plans if plan.group is group), database_ids, index)

        return [await blocking(world, plan_upload, group) for group in groups]

    async def _store_missing(self, uploads: list[_GroupUpload]) -> None:
        """Store the files that the repository lacks. Raises NoRoom if they would use this node's disk reserve."""
        world = self._node.world
        location = self._repository.location
        total = await blocking(world, lambda: sum(sum(upload.sizes) for upload in uploads))
        self._job.begin_phase("copying", total, "bytes")

        async def copy_group(upload: _GroupUpload) -> None:
            await for_each(upload.common, partial(self._store, claim, upload.group.copy, upload.stored))
            await for_each(upload.compared, partial(self._store_section, claim, upload))

        with closing(self._node.copy_space.claim(location)) as claim:
            if not is_shared(location):
                files = (file for upload in uploads for file in zip(upload.sizes, upload.checksums, strict=True))
                await blocking(
                    world, claim.require, (size for size, crc in files if not self._base.has_candidates(size, crc))
                )
            await for_each(uploads, copy_group, len(uploads))

    async def _store_section(self, claim: SpaceClaim, upload: _GroupUpload, plan: SectionPlan) -> None:
        world = self._node.world
        matches = await blocking(world, plan.matches)
        stored: dict[str, ArchivedFile] = {}
        await for_each(upload.own_files(plan, matches), partial(self._store, claim, upload.group.copy, stored))
        await blocking(world, upload.index.add_section, plan, matches, ChainMap(stored, upload.stored))

    async def _store(
        self, claim: SpaceClaim, copy: PinnedCopy, stored: dict[str, ArchivedFile], file: ListedFile
    ) -> None:
        """Store a pinned file, and add it to `stored`."""
        node, location = self._node, self._repository.location
        candidates: tuple[str, ...] = ()
        if self._base.has_candidates(file.size, file.crc32c):
            candidates = await blocking(node.world, self._base.candidates, file.size, file.crc32c)
        uploader = copy.node if is_shared(location) else node.id
        names, crc = [], 0
        for number, piece in enumerate(copy.pieces(file)):
            request = StoreObject(
                location, self._lock, self._generation, copy.node, piece, crc, candidates[number : number + 1]
            )
            if not candidates:  # otherwise the repository has this content already
                await blocking(node.world, claim.check, piece.length)
            response = await node.send(uploader, BACKUP_STORE, request, STORE_MS)
            claim.consume(response.added_bytes)
            names.append(response.name)
            crc = response.crc32c
            self._added_bytes += response.added_bytes
            self._job.done += piece.length
        copy.check(file, crc)
        stored[file.name] = ArchivedFile(file.size, file.crc32c, tuple(names))

    def _store_metadata(self, capture: Capture, uploads: list[_GroupUpload]) -> tuple[list[ArchivedFile], int]:
        """Store the meta state and the roots of the indexes. Return their files, and the size of the whole snapshot."""
        if any(entry.file in self._base.unreadable for upload in uploads for entry in upload.unchanged):
            text = "a part of the previous snapshot's index is corrupt: run the backup again, which replaces it"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)
        dump = capture.meta.dump(for_backup=True)
        meta, added_bytes = self._repository.put_compressed(dump, self._generation, self._base.top_objects)
        roots = [upload.finish() for upload in uploads]
        self._added_bytes += added_bytes + sum(sum(upload.index.added_sizes) for upload in uploads)
        inventory = Inventory(b"".join(encoded for upload in uploads for encoded in upload.index.inventories))
        return [meta, *roots], meta.size + inventory.distinct_bytes()

    async def _commit(self, snapshot: BackupSnapshot) -> None:
        """Publish the snapshot. A prune or a copy of the cluster that the checks miss finds the pending record.

        That record stays if the publication fails, because it may have taken effect.
        """
        world, repository = self._node.world, self._repository
        await blocking(world, repository.put_snapshot, PENDING, snapshot)
        try:
            added = await blocking(world, self._added_snapshots, snapshot.id)
            await check_rivals(self._node, repository.location, snapshot.cluster_id, added)
            await blocking(world, self._check_no_prune)
        except BaseException:
            with suppress(OSError):  # the record then protects its objects until it counts as abandoned
                async with asyncio.timeout(RELEASE_S_MAX):
                    await blocking(world, repository.store.delete, PENDING, snapshot.id)
            raise
        await blocking(world, self._publish, snapshot)

    def _added_snapshots(self, own_id: str) -> list[BackupSnapshot]:
        """Return the snapshots that others have published since this backup began, or are about to."""
        repository = self._repository
        ids = repository.listed_ids(PENDING) | repository.snapshot_names().all
        added = (
            repository.get_snapshot(PENDING, name) or repository.get_snapshot(SNAPSHOTS, name)
            for name in sorted(ids - self._start.seen_ids - {own_id})
        )
        return list(filter(None, added))

    def _check_no_prune(self) -> None:
        check_lock(self._repository, self._lock)
        if self._repository.generation() != self._generation:  # the prune's listing has omitted the lock
            text = f"a prune has run on {self._repository.location} during the backup: run the backup again"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)

    def _publish(self, snapshot: BackupSnapshot) -> None:
        repository = self._repository
        repository.put_snapshot(SNAPSHOTS, snapshot)
        repository.put_snapshot(SPARES, snapshot)
        repository.record_snapshots([*self._start.snapshot_ids, snapshot.id], self._generation)
        repository.store.delete(PENDING, snapshot.id)
