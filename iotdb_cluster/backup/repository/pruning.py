"""Removes snapshots by a retention policy, and then the objects that no remaining snapshot needs."""

from __future__ import annotations

import logging
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import chain, pairwise

from iotdb_cluster.backup.archive import ArchivedFile
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.repository.index import IndexObject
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
    RepositoryContents,
)
from iotdb_cluster.backup.repository.locks import check_lock, locked
from iotdb_cluster.backup.repository.stores import OBJECT_NAME
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.nodetool import PruneResult
from iotdb_cluster.common.retention import Retention
from iotdb_cluster.common.time_units import DAY_MS

logger = logging.getLogger(__name__)

PENDING_MS_MAX = 30 * DAY_MS  # an older pending snapshot belongs to a backup that died during its commit
UNVERIFIED_MS_MAX = 2 * DAY_MS  # the first prune of a history verifies what was added in this time
INDEX_CACHE_BYTES = 32 * MIB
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


def index_cache() -> Cache[ArchivedFile, bytes]:
    """Return a cache for the parts of indexes, which never change, so that prunes download each only once."""
    return Cache("backup_indexes", bytes_max=INDEX_CACHE_BYTES, grows=True, scanned=True)


@dataclass(frozen=True, slots=True)
class ScheduledPrune:
    """The snapshot that a run of the schedule has taken, whose history alone it prunes, and its node's cache."""

    snapshot_id: str
    indexes: Cache[ArchivedFile, bytes]


class Pruning:
    """One run of `nodetool prune`. It removes what `retention` does not keep, and the `named` snapshots.

    The snapshots `in_use` are removed only if they are named. Nothing is deleted unless every snapshot of which the
    repository has any trace was listed and read, or is named.
    """

    def __init__(
        self,
        repository: Repository,
        retention: Retention,
        named: Sequence[str],
        in_use: Sequence[str],
        dry_run: bool,
        job: Job,
        scheduled: ScheduledPrune | None = None,
    ) -> None:
        self._repository = repository
        self._retention = retention
        self._named = sorted(set(named))
        self._in_use = in_use
        self._dry_run = dry_run
        self._job = job
        self._taken_id = scheduled.snapshot_id if scheduled else ""
        self._indexes = scheduled.indexes if scheduled else index_cache()
        self._listing: ObjectListing
        self._needed = ObjectSet()
        self._kept_indexes: set[ArchivedFile] = set()  # parts of indexes whose objects are all in `_needed`
        self._seen_ids: set[str] = set()  # of all snapshots that the plan takes into account
        self._ended_pending: list[str] = []
        self._verified: dict[str, str] = {}  # see `RepositoryContents`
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
        pending = await blocking(world, self._read_pending)  # first, because one may be published meanwhile
        snapshots, corrupt = await blocking(world, self._read_snapshots)
        for snapshot_id in self._named:
            if snapshot_id not in (*corrupt, *pending, *(snapshot.id for snapshot in snapshots)):
                raise repository.unknown_snapshot(snapshot_id)

        # The schedule leaves other histories alone: its cluster may have been restored from one of them.
        own_cluster = next((snapshot.cluster_id for snapshot in snapshots if snapshot.id == self._taken_id), "")
        candidates = [old for old in snapshots if old.id not in self._named and own_cluster in ("", old.cluster_id)]
        expired = [name for name in expired_snapshots(self._retention, candidates) if name not in self._in_use]
        removed = expired + self._named
        kept = [snapshot for snapshot in snapshots if snapshot.id not in removed]

        self._job.begin_phase("reading snapshots", len(kept), "snapshots")
        self._listing = await blocking(world, ObjectListing, repository)
        unreadable = [name for name in corrupt if name not in removed]
        unreadable += await blocking(world, self._keep_pending, pending, {*corrupt, *(old.id for old in snapshots)})
        newest = {snapshot.cluster_id: snapshot for snapshot in kept}
        for snapshot in kept:
            if not await blocking(world, self._keep, snapshot, snapshot is newest[snapshot.cluster_id]):
                unreadable.append(snapshot.id)
            self._job.done += 1
        if not unreadable and any(self._retention) and not self._listing.archived_count:  # those cannot be read
            for cluster_id in dict.fromkeys(old.cluster_id for old in candidates):
                history = [old for old in candidates if old.cluster_id == cluster_id]
                if not await self._verify_newest(history, expired):
                    unreadable.append(history[-1].id)
        if unreadable:
            raise CorruptData(
                "nothing was pruned, because incomplete or corrupt snapshots would remain: `verify` shows what they "
                f"lack. If it finds nothing, the store has had an outage: prune again. {INCOMPLETE_COPY}. A new backup "
                f"may also repair them. If neither helps, remove them with "
                f"`prune --snapshot {' --snapshot '.join(unreadable)}`"
            )
        return [snapshot.id for snapshot in kept], removed

    def _read_pending(self) -> dict[str, BackupSnapshot | None]:
        ids = self._repository.listed_ids(PENDING)
        self._seen_ids |= ids
        return {name: self._repository.get_snapshot(PENDING, name) for name in sorted(ids)}

    def _read_snapshots(self) -> tuple[list[BackupSnapshot], list[str]]:
        """Return what `Repository.snapshots` does. Raises CallerError if there may be others that are not listed."""
        repository = self._repository
        contents, names = repository.contents(), repository.snapshot_names()
        snapshots, corrupt = repository.snapshots(names)
        readable = {snapshot.id for snapshot in snapshots}
        if unlisted := readable - names.listed or {self._taken_id} - {"", *readable, *corrupt}:
            raise self._incomplete_listing(unlisted)
        if contents is None and not names.all and any(repository.objects.names()):
            text = f"nothing was pruned, because {repository.location} lists objects, but no snapshot"
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"{text}. {INCOMPLETE_COPY}. Otherwise take a backup")
        self._seen_ids |= names.all
        self._verified = dict(contents.verified) if contents else {}
        return snapshots, corrupt

    def _incomplete_listing(self, snapshot_ids: Iterable[str]) -> CallerError:
        return CallerError(
            Status.QUERY_PROCESS_ERROR,
            f"nothing was pruned, because a listing of {self._repository.location} has omitted the snapshot "
            f"{min(snapshot_ids)}: prune again, and if this recurs, check its server, and any proxy or cache",
        )

    async def _verify_newest(self, history: Sequence[BackupSnapshot], expired: Container[str]) -> bool:
        """Return whether the objects that a history's newest snapshot adds to its last verified one are intact.

        Without such a one, the comparison is with the oldest that is expired or recent.
        """
        repository, world, newest = self._repository, self._repository.world, history[-1]
        verified = (old for old in history if old.id == self._verified.get(newest.cluster_id))
        unverified = (
            old for old in history if old.id in expired or newest.taken_ms - old.taken_ms <= UNVERIFIED_MS_MAX
        )
        older = next(chain(verified, unverified))
        names = [] if older is newest else await blocking(world, self._objects_added, older, newest)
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
        self._verified[newest.cluster_id] = newest.id
        return not corrupt

    def _objects_added(self, older: BackupSnapshot, newer: BackupSnapshot) -> list[str]:
        """Return the data objects of a snapshot that an older one does not have, or that are not known to be in it."""
        shared = ObjectSet()
        shared_indexes: set[ArchivedFile] = set()
        try:
            shared.update(name for file in self._files_of(older, (), shared_indexes) for name in file.parts)
        except CorruptData as error:
            logger.warning("cannot read snapshot %s: %s", older.id, error)
            shared_indexes.clear()
        indexes: set[ArchivedFile] = set()  # reading them has verified them
        files = self._files_of(newer, shared_indexes, indexes)
        names = (name for file in files if file not in indexes for name in file.parts)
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
        for file, content in self._repository.walk_index(snapshot.indexes, fail, skipped, self._read_index):
            index_files.add(file)
            sections.update(entry.file for entry in content.sections)
            yield file
            yield from dict.fromkeys(content.data_files())

    def _read_index(self, file: ArchivedFile) -> IndexObject:
        """Read a part of an index. The cache must not hide damage that the listing shows."""
        return self._repository.index_object(file, self._indexes if self._listing.is_usable(file) else None)

    def _keep(self, snapshot: BackupSnapshot, must_be_usable: bool = False) -> bool:
        """Record a snapshot's objects as needed. Return False if they are unknown, or not usable as required."""
        index_files: set[ArchivedFile] = set()
        is_usable = True

        def names() -> Iterator[str]:
            nonlocal is_usable
            for file in self._files_of(snapshot, () if must_be_usable else self._kept_indexes, index_files):
                is_usable &= not must_be_usable or self._listing.is_usable(file)
                yield from file.parts

        try:
            self._needed.update(names())
        except CorruptData as error:
            logger.warning("cannot read snapshot %s: %s", snapshot.id, error)
            return False
        self._kept_indexes |= index_files
        return is_usable

    def _keep_pending(self, pending: Mapping[str, BackupSnapshot | None], published: Container[str]) -> list[str]:
        """Record the objects of the snapshots that may yet be published as needed. Return the unreadable ones."""
        now_ms = self._repository.world.clock.wall_ms()
        unreadable = []
        for name, snapshot in pending.items():
            is_abandoned = snapshot is not None and now_ms - snapshot.taken_ms >= PENDING_MS_MAX
            if is_abandoned or name in published or name in self._named:
                self._ended_pending.append(name)
            elif snapshot is None or not self._keep(snapshot):
                unreadable.append(name)
        return unreadable

    def _remove_snapshots(self, kept: list[str], snapshot_ids: list[str], lock: str) -> int:
        """Remove snapshots and return the new generation. The lock's last check proves that no backup ran."""
        repository = self._repository
        check_lock(repository, lock)
        generation = repository.advance_generation()

        # A backup whose lock was not listed either sees the new generation, or has a record that is found here.
        pending, names = repository.listed_ids(PENDING), repository.snapshot_names()
        if omitted := (pending | names.all) - self._seen_ids or set(kept) - names.listed:
            raise self._incomplete_listing(omitted)

        verified = {cluster_id: name for cluster_id, name in self._verified.items() if name in kept}
        try:
            repository.put_contents(RepositoryContents(generation, sorted(kept), verified))
        except OSError as error:  # a full disk must not prevent a prune; the new generation marks the file as outdated
            logger.warning("cannot update the contents of %s: %s", repository.location, error)
        spares = (name for name in repository.store.names(SPARES) if not OBJECT_NAME.fullmatch(name))
        self._delete_records(PENDING, self._ended_pending, lock)
        self._delete_records(SPARES, sorted({*spares, *snapshot_ids}.difference(kept)), lock)
        self._delete_records(SNAPSHOTS, snapshot_ids, lock)
        return generation

    def _delete_records(self, folder: str, snapshot_ids: Sequence[str], lock: str) -> None:
        """Delete files of snapshots, and confirm it: a deletion also succeeds if the store denies having the file."""
        repository = self._repository
        for name in snapshot_ids:
            check_lock(repository, lock)
            repository.store.delete(folder, name)
        check_lock(repository, lock)
        for name in snapshot_ids:
            if repository.store.durable_size(folder, name) is not None:
                text = f"no object was deleted, because {repository.location} has not removed the snapshot {name}"
                raise CallerError(Status.QUERY_PROCESS_ERROR, f"{text}: prune again")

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
