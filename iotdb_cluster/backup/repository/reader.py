"""Chooses a snapshot of a repository and opens it for a restore."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import dropwhile

from iotdb_cluster.backup.archive import ArchiveDamage, ArchivedFile, ArchiveIndex, unreadable_metadata
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.repository.index import SectionEntry
from iotdb_cluster.backup.repository.layout import BackupSnapshot, ObjectListing, Repository, time_label
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import format_utc
from iotdb_cluster.meta import MetaState
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.sections import SECTION_SHARDS

logger = logging.getLogger(__name__)

CLUSTERS_SHOWN_MAX = 10


def choose_snapshot(
    repository: Repository,
    snapshot_id: str,
    incomplete: Collection[str],
    cluster_id: str,
    before_ms: int = 0,
    find_foreign: Callable[[Sequence[BackupSnapshot]], Sequence[BackupSnapshot]] = lambda _: (),
) -> tuple[BackupSnapshot, list[WarningText]]:
    """Return the named snapshot, else one whose restore is `incomplete`, else the newest, with warnings. Blocks.

    The snapshots of the cluster `cluster_id`, if there are any, take precedence. Otherwise the newest is chosen only
    if all are of one cluster: a replacement cluster may have been backed up before it is restored.
    With `before_ms`, only snapshots that cannot have a change from that time on are considered.
    `find_foreign` returns those that another copy of the contacted cluster has added, which are never the default.
    """
    snapshots, corrupt = repository.snapshots()
    matching = [snapshot for snapshot in reversed(snapshots) if snapshot_id in ("", snapshot.id)]
    cluster_ids = {snapshot.cluster_id for snapshot in matching}
    if before_ms:
        # Sorted by time, because a clock that was set back gives an early time to a snapshot with later changes.
        matching = [old for old in matching if max(old.taken_ms, old.pinned_ms) < before_ms]
        matching.sort(key=lambda old: -old.taken_ms)
        corrupt = [name for name in corrupt if name.partition("-")[0] <= time_label(before_ms)]
    chosen = max(matching, key=lambda old: (old.id in incomplete, old.cluster_id == cluster_id), default=None)
    for name in corrupt:
        may_be_newest = chosen is None or name.partition("-")[0] >= chosen.id.partition("-")[0]
        if name == snapshot_id or (not snapshot_id and may_be_newest):
            advice = "" if repository.is_salvage else ", or try --salvage"
            raise CorruptData(f"snapshot {name} is missing or corrupt: choose another with --snapshot{advice}")
    if chosen is None and snapshot_id:
        raise repository.unknown_snapshot(snapshot_id)
    scope = f" before {format_utc(before_ms)}" if before_ms else ""
    if chosen is None:
        oldest = f": the oldest is {snapshots[0].id}" if snapshots else ""
        raise CallerError(Status.ILLEGAL_PARAMETER, f"{repository.location} has no snapshots{scope}{oldest}")
    if not snapshot_id and chosen.id not in incomplete and chosen in (foreign := find_foreign(snapshots)):
        known = next((old for old in matching if old.cluster_id == chosen.cluster_id and old not in foreign), None)
        own = f", and the contacted cluster's is {known.id}" if known else ""
        raise CallerError(
            Status.ILLEGAL_PARAMETER,
            f"{repository.location} has snapshots that another copy of this cluster has taken: choose one with "
            f"--snapshot. The newest{scope} of that copy is {chosen.id}{own}",
        )
    newest = next(old for old in matching if old.cluster_id == chosen.cluster_id)
    if newest is not chosen:
        text = f"this resumed an incomplete restore of an older snapshot; the newest{scope} is {newest.id}"
        return chosen, [WarningText(text)]
    if chosen.id in incomplete or len(cluster_ids) == 1:
        return chosen, []
    shared = f"{repository.location} has snapshots of several clusters"
    if chosen.cluster_id == cluster_id:
        text = f"{shared}, and this is the newest{scope} of the contacted one; --snapshot selects another"
        return chosen, [WarningText(text)]
    choices = _newest_of_each_cluster(matching[::-1])
    text = f"{shared}: choose one with --snapshot. The newest of each{scope} are {choices}"
    raise CallerError(Status.ILLEGAL_PARAMETER, text)


def _newest_of_each_cluster(snapshots: Sequence[BackupSnapshot]) -> str:
    newest = sorted({old.cluster_id: old for old in snapshots}.values(), key=lambda old: -old.sequence)
    return ", ".join(f"{old.id} (cluster {old.cluster_id}, {old.bytes:,} bytes)" for old in newest[:CLUSTERS_SHOWN_MAX])


def find_snapshot(
    repository: Repository, cluster_id: str, matches: Callable[[MetaState], bool]
) -> BackupSnapshot | None:
    """Return the newest snapshot whose meta state matches, preferring those of the cluster `cluster_id`. Blocks."""
    newest_first = reversed(repository.snapshots()[0])
    ordered = sorted(newest_first, key=lambda old: old.cluster_id != cluster_id)
    return next((snapshot for snapshot, meta in _readable_states(repository, ordered) if matches(meta)), None)


def last_state_after(repository: Repository, snapshot_id: str) -> MetaState | None:
    """Return the meta state of the newest readable snapshot that the same cluster took after this one. Blocks."""
    snapshots = list(dropwhile(lambda old: old.id != snapshot_id, repository.snapshots()[0]))
    later = [snapshot for snapshot in reversed(snapshots[1:]) if snapshot.cluster_id == snapshots[0].cluster_id]
    return next((meta for _, meta in _readable_states(repository, later)), None)


def _readable_states(
    repository: Repository, snapshots: Sequence[BackupSnapshot]
) -> Iterator[tuple[BackupSnapshot, MetaState]]:
    for snapshot in snapshots:
        try:
            yield snapshot, MetaState.load(repository.get_compressed(snapshot.meta))
        except CorruptData as error:
            logger.warning("cannot read snapshot %s: %s", snapshot.id, error)


def _possible_shards(meta: MetaState, section_number: int) -> list[ShardId]:
    """Return all shards that the sections with a number can have."""
    first_key = section_number * SECTION_SHARDS
    partitions = range(INT64_MIN // meta.partition_interval, INT64_MAX // meta.partition_interval + 1)
    keys = [key for key in range(first_key, first_key + SECTION_SHARDS) if key_partition(key) in partitions]
    return [ShardId(database.id, key) for database in meta.databases(hidden=True) for key in keys]


class SnapshotArchive:
    """The `Archive` of a snapshot. The constructor blocks."""

    def __init__(self, repository: Repository, snapshot: BackupSnapshot) -> None:
        self._repository = repository
        self.fingerprint = snapshot.id
        self.index = ArchiveIndex({}, [])
        self.damage = ArchiveDamage()
        try:
            self.meta = MetaState.load(repository.get_compressed(snapshot.meta))
        except CorruptData as error:
            raise unreadable_metadata(error, is_salvage=repository.is_salvage) from None
        self._read_indexes(snapshot.indexes)

    def _read_indexes(self, roots: Sequence[ArchivedFile]) -> None:
        catalogs: dict[ArchivedFile, int] = {}  # each with the number of its sections
        sections: dict[ArchivedFile, SectionEntry] = {}

        def record_loss(file: ArchivedFile, error: CorruptData) -> None:
            if file in sections:
                self._repository.mark_corrupt_if_writable(file.parts)  # backups reuse it without reading it
                self.damage.manifests.update(dict.fromkeys(sections[file].shard_ids(), str(error)))
            elif file in catalogs:
                self.damage.manifests.update(dict.fromkeys(_possible_shards(self.meta, catalogs[file]), str(error)))
            else:
                self.damage.indexes.append(str(error))
                self.damage.may_hide_schemas = True

        for _, content in self._repository.walk_index(roots, record_loss):
            catalogs.update((file, number) for number, file in content.catalogs.items())
            sections.update((entry.file, entry) for entry in content.sections)
            self.index.extend(content.content())
        for shard in self.index.shards if self.damage.manifests else ():
            self.damage.manifests.pop(shard.id, None)  # it belongs to another group than the lost catalog

    async def check(self, files: list[ArchivedFile], job: Job) -> None:
        world = self._repository.world
        if not self._repository.is_salvage:
            job.begin_phase("listing the repository", len(files), "files")
            await blocking(world, self._check_sizes, files)
            return

        async def read_through(file: ArchivedFile) -> None:
            try:
                await blocking(world, sum, map(len, interruptible(self.read(file))))
            except CorruptData as error:
                self.damage.files[file] = str(error)
            job.done += file.size

        job.begin_phase("verifying the backup", await blocking(world, sum, (file.size for file in files)), "bytes")
        await for_each(files, read_through)

    def _check_sizes(self, files: list[ArchivedFile]) -> None:
        listing = ObjectListing(self._repository)
        self.damage.files.update((file, problem) for file in files if (problem := listing.problem(file)))

    def read(self, file: ArchivedFile) -> Iterator[bytes]:
        for name in file.parts:
            try:
                yield self._repository.get_object(name)
            except CorruptData:
                self._repository.mark_corrupt_if_writable([name])
                raise
