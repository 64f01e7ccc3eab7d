"""Removes snapshots by a retention policy, and then the objects that no remaining snapshot needs."""

from __future__ import annotations

import logging
from collections.abc import Container, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import pairwise

from iotdb_cluster.backup.archive import ArchivedFile
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.repository.layout import (
    CORRUPT,
    INCOMPLETE_COPY,
    PENDING,
    SNAPSHOTS,
    SPARES,
    BackupSnapshot,
    ObjectListing,
    ObjectSet,
    Repository,
)
from iotdb_cluster.backup.repository.locks import check_lock, locked
from iotdb_cluster.backup.repository.stores import OBJECT_NAME
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.nodetool import PruneResult
from iotdb_cluster.common.retention import Retention
from iotdb_cluster.common.time_units import DAY_MS

logger = logging.getLogger("iotdb_cluster.cluster.backup.repository.pruning")

PENDING_MS_MAX = 30 * DAY_MS  # an older pending snapshot belongs to a backup that died during its commit
_PERIOD_PATTERNS = ("", "%Y-%j", "%G-%V", "%Y-%m", "%Y")  # for `Retention.counts`


def expired_snapshots(retention: Retention, snapshots: Sequence[BackupSnapshot]) -> list[str]:
    """Return the ids of the snapshots, given oldest first, that no rule keeps. Without rules, all are kept.

    The last snapshot before an accepted loss is always kept, because the later ones lack the lost rows.
    """
    histories: dict[str, list[BackupSnapshot]] = {}
    for snapshot in reversed(snapshots):
        histories.setdefault(snapshot.cluster_id, []).append(snapshot)
    kept: set[str] = set()
    for newest_first in histories.values():
        kept.update(older.id for newer, older in pairwise(newest_first) if older.last_loss < newer.last_loss)
        kept.update(_recent(newest_first, retention.keep_within_ms))
        for count, pattern in zip(retention.counts, _PERIOD_PATTERNS, strict=True):
            kept.update(_newest_of_periods(newest_first, pattern)[:count])
    return [snapshot.id for snapshot in snapshots if any(retention) and snapshot.id not in kept]


def _recent(newest_first: Sequence[BackupSnapshot], window_ms: int) -> Iterator[str]:
    """Yield the ids of the snapshots that are less than `window_ms` older than the newest.

    A gap counts as at most half of the window, so that one outage or step of the clock cannot empty it.
    """
    age_ms, later_ms = 0.0, newest_first[0].taken_ms
    for snapshot in newest_first:
        age_ms += min(max(later_ms - snapshot.taken_ms, 0), window_ms / 2)
        if age_ms >= window_ms:
            return
        later_ms = snapshot.taken_ms
        yield snapshot.id


def _newest_of_periods(newest_first: Sequence[BackupSnapshot], pattern: str) -> list[str]:
    """Return the id of the newest snapshot in each period. With an empty pattern, each is a period of its own."""
    by_period: dict[str, str] = {}
    for snapshot in newest_first:
        period = datetime.fromtimestamp(snapshot.taken_ms // 1000, UTC).strftime(pattern) or snapshot.id
        by_period.setdefault(period, snapshot.id)
    return list(by_period.values())


class Pruning:
    """One run of `nodetool prune`. It removes what `retention` does not keep, and the `named` snapshots.

    The snapshots `in_use` are removed only if they are named. With `cluster_id`, so are those of all other clusters.
    """

    def __init__(
        self,
        repository: Repository,
        retention: Retention,
        named: Sequence[str],
        in_use: Sequence[str],
        dry_run: bool,
        job: Job,
        cluster_id: str = "",
    ) -> None:
        self._repository = repository
        self._retention = retention
        self._named = sorted(set(named))
        self._in_use = in_use
        self._dry_run = dry_run
        self._job = job
        self._cluster_id = cluster_id
        self._needed = ObjectSet()
        self._kept_indexes: set[ArchivedFile] = set()  # parts of indexes whose objects are all in `_needed`
        self._freed_bytes = 0

    async def run(self, holder: int) -> PruneResult:
        repository, world = self._repository, self._repository.world
        if self._dry_run:
            kept, removed = await self._plan()
            generation = await blocking(world, repository.generation) + 1
        else:
            async with locked(repository, holder, self._job) as lock:
                kept, removed = await self._plan()
                generation = await blocking(world, self._remove_snapshots, kept, removed, lock)
        # No later backup refers to these objects, so deleting them needs no lock and may take any time.
        unused = await blocking(world, lambda: self._unused_objects(repository.objects.names(), generation))
        self._job.begin_phase("measuring" if self._dry_run else "deleting", len(unused), "objects")
        await for_each(unused, self._delete)
        if not self._dry_run:
            await blocking(world, self._remove_markers_and_spares, unused, generation)
        return PruneResult(kept, removed, len(unused), self._freed_bytes)

    async def _plan(self) -> tuple[list[str], list[str]]:
        """Collect the needed objects. Return the ids of the snapshots to keep and of those to remove."""
        repository, world = self._repository, self._repository.world
        await blocking(world, self._keep_pending)  # first, because a pending snapshot may be published meanwhile
        snapshots, corrupt = await blocking(world, repository.snapshots)
        candidates = [
            old for old in snapshots if old.id not in self._named and self._cluster_id in ("", old.cluster_id)
        ]
        expired = expired_snapshots(self._retention, candidates)
        removed = [snapshot_id for snapshot_id in expired if snapshot_id not in self._in_use]
        for snapshot_id in self._named:
            if snapshot_id not in (*corrupt, *(snapshot.id for snapshot in snapshots)):
                raise repository.unknown_snapshot(snapshot_id)
            removed.append(snapshot_id)
        kept = [snapshot for snapshot in snapshots if snapshot.id not in removed]
        self._job.begin_phase("reading snapshots", len(kept), "snapshots")
        unreadable = [name for name in corrupt if name not in removed]
        listing = await blocking(world, ObjectListing, repository)
        newest = {snapshot.cluster_id: snapshot for snapshot in kept}
        for snapshot in kept:
            required = listing if snapshot is newest[snapshot.cluster_id] else None  # it replaces the removed ones
            if not await blocking(world, self._keep, snapshot, required):
                unreadable.append(snapshot.id)
            self._job.done += 1
        if not unreadable and not listing.archived_count:  # archived objects cannot be read
            replaced = [snapshot for snapshot in snapshots if snapshot.id in expired and snapshot.id in removed]
            unreadable = [
                snapshot.id for snapshot in newest.values() if not await self._may_replace(snapshot, replaced)
            ]
        if unreadable:
            raise CorruptData(
                "nothing was pruned, because incomplete or corrupt snapshots would remain: `verify` shows what they "
                f"lack. {INCOMPLETE_COPY}. A new backup may also repair them. If neither helps, remove them with "
                f"`prune --snapshot {' --snapshot '.join(unreadable)}`"
            )
        return [snapshot.id for snapshot in kept], removed

    async def _may_replace(self, newest: BackupSnapshot, replaced: Sequence[BackupSnapshot]) -> bool:
        """Return whether the objects that a cluster's newest snapshot adds to its oldest expired one are intact."""
        repository, world = self._repository, self._repository.world
        oldest = next((snapshot for snapshot in replaced if snapshot.cluster_id == newest.cluster_id), None)
        names = [] if oldest is None else await blocking(world, self._objects_added, oldest, newest)
        corrupt: list[str] = []

        async def check(name: str) -> None:
            try:
                await blocking(world, repository.get_object, name)
            except CorruptData as error:
                logger.warning("snapshot %s is corrupt: %s", newest.id, error)
                corrupt.append(name)
            self._job.done += 1

        self._job.begin_phase(f"verifying {newest.id}", len(names), "objects")
        await for_each(names, check)
        if not self._dry_run:
            await blocking(world, repository.mark_corrupt, corrupt)
        return not corrupt

    def _objects_added(self, older: BackupSnapshot, newer: BackupSnapshot) -> list[str]:
        """Return the objects of a snapshot that an older one does not have, or that are not known to be in it."""
        shared = ObjectSet()
        shared_indexes: set[ArchivedFile] = set()
        try:
            shared.update(name for file in self._files_of(older, (), shared_indexes) for name in file.parts)
        except CorruptData as error:
            logger.warning("cannot read snapshot %s: %s", older.id, error)
            shared_indexes.clear()
        names = (name for file in self._files_of(newer, shared_indexes, set()) for name in file.parts)
        return list(dict.fromkeys(name for name in names if name not in shared))

    def _files_of(
        self, snapshot: BackupSnapshot, skipped: Container[ArchivedFile], index_files: set[ArchivedFile]
    ) -> Iterator[ArchivedFile]:
        """Yield a snapshot's files, except those of `skipped` parts of its index. Add the others to `index_files`."""
        sections: set[ArchivedFile] = set()

        def fail(file: ArchivedFile, error: CorruptData) -> None:
            if file in sections and not self._dry_run:
                self._repository.mark_corrupt(file.parts)  # backups reuse it without reading it
            raise error

        yield snapshot.meta
        for file, content in self._repository.walk_index(snapshot.indexes, fail, skipped):
            index_files.add(file)
            sections.update(entry.file for entry in content.sections)
            yield file
            yield from dict.fromkeys(content.data_files())

    def _keep(self, snapshot: BackupSnapshot, listing: ObjectListing | None = None) -> bool:
        """Record a snapshot's objects as needed. Return False if they are unknown, or unusable by the `listing`."""
        index_files: set[ArchivedFile] = set()
        is_usable = True

        def names() -> Iterator[str]:
            nonlocal is_usable
            for file in self._files_of(snapshot, self._kept_indexes if listing is None else (), index_files):
                is_usable &= listing is None or listing.is_usable(file)
                yield from file.parts

        try:
            self._needed.update(names())
        except CorruptData as error:
            logger.warning("cannot read snapshot %s: %s", snapshot.id, error)
            return False
        self._kept_indexes |= index_files
        return is_usable

    def _keep_pending(self) -> None:
        repository = self._repository
        for snapshot in repository.snapshots(PENDING)[0]:
            if repository.world.clock.wall_ms() - snapshot.taken_ms < PENDING_MS_MAX:
                self._keep(snapshot)
            elif not self._dry_run:
                repository.store.delete(PENDING, snapshot.id)

    def _remove_snapshots(self, kept: list[str], snapshot_ids: list[str], lock: str) -> int:
        """Remove snapshots and return the new generation. The last check proves that no backup ran meanwhile. (R)"""
        for name in sorted(set(self._repository.store.names(SPARES)).difference(kept)):
            if not OBJECT_NAME.fullmatch(name):
                check_lock(self._repository, lock)
                self._repository.store.delete(SPARES, name)
        for snapshot_id in snapshot_ids:
            check_lock(self._repository, lock)
            self._repository.store.delete(SNAPSHOTS, snapshot_id)
        generation = self._repository.advance_generation()
        check_lock(self._repository, lock)
        return generation

    def _unused_objects(self, names: Iterable[str], generation: int) -> list[str]:
        matches = filter(None, map(OBJECT_NAME.fullmatch, names))
        earlier = (match[0] for match in matches if int(match[1]) < generation)
        return list(dict.fromkeys(name for name in earlier if name not in self._needed))

    async def _delete(self, name: str) -> None:
        world, objects = self._repository.world, self._repository.objects
        for path, size in (await blocking(world, objects.sizes, name)).items():
            if not self._dry_run:
                await blocking(world, objects.delete, path)
            self._freed_bytes += size
        self._job.done += 1

    def _remove_markers_and_spares(self, deleted: list[str], generation: int) -> None:
        for name in self._unused_objects(self._repository.store.names(SPARES), generation):
            self._repository.store.delete(SPARES, name)
        for name in sorted(set(self._repository.store.names(CORRUPT)).intersection(deleted)):
            self._repository.store.delete(CORRUPT, name)
