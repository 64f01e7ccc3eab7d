"""Chooses a snapshot of a repository and opens it for a restore."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator

from iotdb_cluster.cluster.backup.archive import ArchivedFile
from iotdb_cluster.cluster.backup.jobs import Job
from iotdb_cluster.cluster.backup.repository.layout import BackupSnapshot, ObjectSet, Repository
from iotdb_cluster.cluster.backup.repository.stores import OBJECTS
from iotdb_cluster.cluster.backup.workers import blocking
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.meta import MetaState

logger = logging.getLogger(__name__)


def choose_snapshot(
    repository: Repository, snapshot_id: str, incomplete: Collection[str], cluster_id: str
) -> BackupSnapshot:
    """Return the named snapshot, else one whose restore is `incomplete`, else the newest. Blocks.

    The snapshots of the cluster `cluster_id`, if there are any, take precedence over those of other clusters.
    """
    snapshots, corrupt = repository.snapshots()
    matching = [snapshot for snapshot in reversed(snapshots) if snapshot_id in ("", snapshot.id)]
    chosen = max(matching, key=lambda old: (old.id in incomplete, old.cluster_id == cluster_id), default=None)
    for name in corrupt:
        may_be_newest = chosen is None or name.partition("-")[0] >= chosen.id.partition("-")[0]
        if name == snapshot_id or (not snapshot_id and may_be_newest):
            raise CorruptData(f"snapshot {name} is corrupt: choose another with --snapshot")
    if chosen is not None:
        return chosen
    if snapshot_id:
        raise repository.unknown_snapshot(snapshot_id)
    raise CallerError(Status.ILLEGAL_PARAMETER, f"{repository.location} has no snapshots")


def find_snapshot(
    repository: Repository, cluster_id: str, matches: Callable[[MetaState], bool]
) -> BackupSnapshot | None:
    """Return the newest snapshot whose meta state matches, preferring those of the cluster `cluster_id`. Blocks."""
    newest_first = reversed(repository.snapshots()[0])
    for snapshot in sorted(newest_first, key=lambda old: old.cluster_id != cluster_id):
        try:
            if matches(MetaState.load(repository.get_compressed(snapshot.meta))):
                return snapshot
        except CorruptData as error:
            logger.warning("cannot read snapshot %s: %s", snapshot.id, error)
    return None


class SnapshotArchive:
    """The `Archive` of a snapshot. The constructor blocks."""

    def __init__(self, repository: Repository, snapshot: BackupSnapshot) -> None:
        self._repository = repository
        self.fingerprint = snapshot.id
        self.meta = MetaState.load(repository.get_compressed(snapshot.meta))
        self.index = repository.index(snapshot.indexes)

    async def check(self, files: list[ArchivedFile], job: Job) -> None:
        job.begin_phase("listing the repository", len(files), "files")
        await blocking(self._repository.world, self._check_presence, files)

    def _check_presence(self, files: list[ArchivedFile]) -> None:
        existing = ObjectSet(self._repository.store.names(OBJECTS))
        for name in (name for file in files for name in file.parts):
            if name not in existing:
                raise CorruptData(f"object {name} of snapshot {self.fingerprint} is missing: run `nodetool verify`")

    def read(self, file: ArchivedFile) -> Iterator[bytes]:
        return map(self._repository.get_object, file.parts)
