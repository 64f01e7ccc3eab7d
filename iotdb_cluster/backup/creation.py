"""Takes one backup: captures the cluster, writes the capture, and records the result in the meta state."""

from __future__ import annotations

import logging
from functools import partial

from msgspec import UNSET

from iotdb_cluster.backup.capture import BARRIER_MS, Capturer, CorruptPinnedFile
from iotdb_cluster.backup.destinations import check_destination
from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.outside import outside_files
from iotdb_cluster.backup.repository.history import claim_no_history, claim_snapshot, cluster_id_of
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.locks import locked
from iotdb_cluster.backup.repository.stores import RetryPolicy, is_shared
from iotdb_cluster.backup.repository.writer import SnapshotWriter
from iotdb_cluster.backup.retries import retry_copy
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.nodetool import BackupResult
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.corrections.findings import backup_warnings
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.backups import CompletedBackup
from iotdb_cluster.runtime.outside_calls import call_outside

logger = logging.getLogger(__name__)

BACKUP_ATTEMPTS_MAX = 3
REPAIR_ATTEMPTS_MAX = 9  # of a backup, while a leader with a corrupt file hands over to another replica
_REPLICA_FAILURES = (Status.INTERNAL_SERVER_ERROR, Status.WRITE_PROCESS_REJECT)  # it is corrupt, or being repaired
_NODE_FAILURES = (Status.NO_CONNECTION, Status.TIME_OUT, Status.PARTITION_NOT_READY)  # a restart releases pinned files


class BackupCreation:
    """One run of `nodetool backup`, or one backup of the schedule."""

    def __init__(self, node: NodeContext, capturer: Capturer, job: Job) -> None:
        self._node = node
        self._capturer = capturer
        self._job = job
        self._capture_warnings: list[WarningText] = []
        self._preferred_sources: dict[int, int] = {}  # nodes, by group

    async def write_directory(self, directory: str, holder: int, *, local_replicas: bool) -> BackupResult:
        """Back up to a new repository in an empty directory, and return the job's result.

        Its snapshot belongs to no history. Later backups must not reuse its shards, because the fingerprint of a local
        replica can equal that of a leader with other points.
        """
        node = self._node
        await check_destination(node, directory)
        repository = await blocking(node.world, self._create_repository, directory)
        async with locked(repository, holder, self._job) as lock:
            writer = await SnapshotWriter.prepare(node, repository, lock, self._job, claim_no_history)
            backup, groups = await self._write_capture(writer, local_replicas=local_replicas)
        backup = backup._replace(snapshot="")
        await self._record(backup)
        return BackupResult(
            directory=backup.location,
            groups=groups,
            bytes=backup.bytes,
            replicas_of=self._node.id if local_replicas else UNSET,
            warnings=self._capture_warnings or UNSET,
        )

    def _create_repository(self, directory: str) -> Repository:
        """Create a repository in a new or empty directory. Blocks."""
        world = self._node.world
        files = outside_files(world.files, directory)
        if files.exists(directory) and files.list(directory):
            text = f"{directory} is not empty: use a new directory, or --repository for repeated backups"
            raise CallerError(Status.ILLEGAL_PARAMETER, text)
        return Repository(world, directory, RetryPolicy(on_outage=self._job.report_outage), create=True)

    async def add_snapshot(
        self, repository: Repository, holder: int, *, allows_new_history: bool = False
    ) -> BackupResult:
        """Back up to a repository, and return the job's result. `holder` identifies this node in its lock."""
        # The lock keeps a prune from deleting objects that the snapshot will refer to. The snapshot is recorded only
        # once it is complete, because later backups trust a recorded one and reuse its shards.
        async with locked(repository, holder, self._job) as lock:
            claim = partial(claim_snapshot, location=repository.location, allows_new_history=allows_new_history)
            writer = await SnapshotWriter.prepare(self._node, repository, lock, self._job, claim)
            if self._job.is_scheduled:  # each replica has other files, so a new source means a copy of changed shards
                self._preferred_sources = dict(writer.earlier_sources)
            backup, groups = await self._write_capture(writer)
        await self._record(backup)

        warnings = []
        if writer.claim.is_new_history:
            warnings.append(
                WarningText(
                    f"this cluster's snapshots now have the label {writer.claim.cluster_id}: the schedule does not "
                    "prune the earlier ones, and restoring a lost cluster needs --snapshot until you remove them"
                )
            )
        if writer.archived_count:
            warnings.append(
                WarningText(
                    f"{writer.archived_count} objects of the repository are in an archive storage class, so `restore` "
                    "and `verify` fail until they are retrieved: remove the lifecycle rule that moves them"
                )
            )
            logger.warning("%s", warnings[-1])

        return BackupResult(
            repository=backup.location,
            created=repository.is_new,
            snapshot=backup.snapshot,
            groups=groups,
            bytes=backup.bytes,
            added_bytes=backup.added_bytes,
            warnings=warnings + self._capture_warnings,
        )

    async def _record(self, backup: CompletedBackup) -> None:
        node = self._node
        may_share_disk = not is_shared(backup.location)
        is_on_data_disk = may_share_disk and await blocking(node.world, self._is_on_data_disk, backup.location)
        record = commands.RecordBackup(cluster_id_of(node.meta.state), backup, is_on_data_disk)
        try:
            await node.meta.propose(record, node.deadline(BARRIER_MS))
        except CallerError as error:
            logger.warning("the backup is complete, but its metric is not updated: %s", error.message)

    def _is_on_data_disk(self, directory: str) -> bool:
        """Return whether a directory shares a file system with this node's data or log. Blocks."""
        settings, device = self._node.settings, self._node.world.files.device
        try:
            return call_outside(directory, device, directory) in map(device, (*settings.data_paths, settings.wal_path))
        except OSError as error:
            logger.warning("the backup is complete, but its disk is unknown: %s", error)
            return False

    async def _write_capture(
        self, writer: SnapshotWriter, *, local_replicas: bool = False
    ) -> tuple[CompletedBackup, int]:
        """Capture the cluster and write it. Return the backup and its number of groups.

        Capture it again if another node fails, the disk is full, or a replica is corrupt and there are others.
        """
        node_failures = replica_failures = 0

        async def attempt() -> tuple[CompletedBackup, int]:
            async with self._capturer.capture(
                self._job, local_replicas=local_replicas, preferred_sources=self._preferred_sources
            ) as capture:
                corrections = [item for copy in capture.copies for item in copy.listing.corrections]
                self._capture_warnings = backup_warnings(capture.meta, corrections)
                return await writer.write(capture), len(capture.copies)

        def may_retry(error: CallerError | CorruptData) -> bool:
            nonlocal node_failures, replica_failures
            code = error.code if isinstance(error, CallerError) else None
            if isinstance(error, CorruptPinnedFile):
                self._preferred_sources.pop(error.copy.group, None)
            if isinstance(error, CorruptPinnedFile) or code in _REPLICA_FAILURES:
                replica_failures += 1
                return self._node.meta.state.replication > 1 and replica_failures < REPAIR_ATTEMPTS_MAX
            node_failures += 1
            return code in _NODE_FAILURES and node_failures < BACKUP_ATTEMPTS_MAX

        return await retry_copy(self._node, self._job, "the backup", attempt, may_retry)
