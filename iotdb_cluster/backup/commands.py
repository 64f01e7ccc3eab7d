"""The commands of the nodetool port for backups, repositories and restores."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial

from msgspec import UNSET, Struct, structs, to_builtins

from iotdb_cluster.backup.archive import Archive
from iotdb_cluster.backup.capture import BARRIER_MS, Capturer
from iotdb_cluster.backup.creation import BackupCreation
from iotdb_cluster.backup.destinations import check_destination
from iotdb_cluster.backup.job_steps import (
    BRIEF_RETRIES,
    lock_holder,
    open_destination,
    open_repository,
    reporting_faults,
    snapshots_in_use,
)
from iotdb_cluster.backup.jobs import Job, JobRunner
from iotdb_cluster.backup.repository.history import check_own_history, cluster_id_of, foreign_snapshots, serve_inodes
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.locks import locked
from iotdb_cluster.backup.repository.pruning import Pruning
from iotdb_cluster.backup.repository.reader import SnapshotArchive, choose_snapshot, find_snapshot, last_state_after
from iotdb_cluster.backup.repository.stores import RetryPolicy, parse_location, redact_location
from iotdb_cluster.backup.repository.uploads import Uploader
from iotdb_cluster.backup.repository.verification import RepositoryVerification
from iotdb_cluster.backup.restore.available_undo import check_restore
from iotdb_cluster.backup.restore.checksums import StoredChecksums
from iotdb_cluster.backup.restore.data import DataRestore, RestoreOptions
from iotdb_cluster.backup.restore.delivery import ShardDelivery
from iotdb_cluster.backup.restore.full import restore_cluster
from iotdb_cluster.backup.restore.installation import RestoreServices
from iotdb_cluster.backup.restore.merging import MergingRestore
from iotdb_cluster.backup.restore.metadata import INCOMPLETE
from iotdb_cluster.backup.restore.revocations import apply_revocations
from iotdb_cluster.backup.restore.scratch import remove_scratch, scratch_directory
from iotdb_cluster.backup.restore.selective import RestoreSelection, SelectiveRestore, abort_restores
from iotdb_cluster.backup.schedule.commands import ScheduleCommands
from iotdb_cluster.backup.schedule.dispatch import ScheduleDispatcher
from iotdb_cluster.backup.schedule.runs import ScheduleRunner
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.maintenance import ContentDigests, Maintenance
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.slot_moves import SlotMoveServices
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import format_utc
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.jobs.scheduler import JobScheduler
from iotdb_cluster.coordinator.undo.progress import UndoServices
from iotdb_cluster.meta import MetaState
from iotdb_cluster.old_formats.full_copy import FullCopy, is_full_copy

logger = logging.getLogger(__name__)

DAMAGED_REPOSITORIES_MAX = 16
FUTURE_MS_MAX = 60_000  # by which the operator's clock may be ahead of the cluster's


class BackupCommands:
    """Validates nodetool requests and runs them. `backup`, `restore`, `verify` and `prune` are background jobs."""

    def __init__(
        self,
        node: NodeContext,
        maintenance: Maintenance,
        slot_moves: SlotMoveServices,
        audit: AuditLog,
        scheduler: JobScheduler,
        undo_services: UndoServices,
    ) -> None:
        self._undo_services = undo_services
        self._node = node
        self._world = node.world
        self._audit = audit
        take_checkpoint = partial(maintenance.checkpointer.pin_checkpoint, fresh=True)
        self._capturer = Capturer(
            node,
            take_checkpoint,
            maintenance.compaction.merge_for_backup,
            maintenance.comparison,
            slot_moves.copies,
            slot_moves.fetcher,
        )
        self._uploader = Uploader(node)
        serve_inodes(node)
        delivery = ShardDelivery(node, slot_moves.copies, slot_moves.fetcher, maintenance.health)
        self._restore_services = RestoreServices(StoredChecksums(node), delivery)
        self._contents = ContentDigests(node)
        self._jobs = JobRunner(node)
        self.damaged_repositories = deque[str](maxlen=DAMAGED_REPOSITORIES_MAX)  # their last verification failed
        node.exit_stack.push_async_callback(self._jobs.close)
        remove_scratch(node.world.files, scratch_directory(node))  # left behind by a crash
        ScheduleRunner(node, self._capturer, self._jobs, audit)
        scheduler.sources.append(ScheduleDispatcher(node).jobs)
        self.commands = [
            *ScheduleCommands(node).commands,
            nodetool.Backup.served_by(partial(self._start, self._backup)),
            nodetool.Restore.served_by(partial(self._start, self._restore)),
            nodetool.Verify.served_by(partial(self._start, self._verify)),
            nodetool.Prune.served_by(partial(self._start, self._prune)),
            nodetool.AbortRestore.served_by(lambda request: abort_restores(node, _selection(request))),
            nodetool.ListBackups.served_by(self._list),
            nodetool.GetJob.served_by(self._progress),
            nodetool.CancelJob.served_by(lambda _: self._jobs.cancel()),
            nodetool.GetContents.served_by(self._content),
        ]

    def warnings(self) -> Iterator[Finding]:
        """Yield a warning for each incomplete restore, and each repository that this node has found damaged."""
        state = self._node.meta.state
        if state.restoring:
            yield INCOMPLETE
        for restore in state.partial_restores.pending:
            remedy = "to resume it, run it again; to free its space, run it with --abort"
            yield Finding.problem(f"the restore of {restore.subject.name} is running or was interrupted", remedy)
        for location in self.damaged_repositories:
            remedy = "take a backup, and run `iotdb nodetool verify` again"
            yield Finding.problem(f"the backup repository {location} is damaged", remedy)

    async def _start[JobRequestT: nodetool.JobRequest](
        self, work: Callable[[JobRequestT, Job], Awaitable[Struct]], request: JobRequestT
    ) -> nodetool.JobProgress:
        _normalize_location(request)
        if isinstance(request, nodetool.Restore) and request.before_ms:
            self._check_time(request)
        arguments = to_builtins(request)
        name = arguments.pop("command")

        def run(job: Job) -> Awaitable[Struct]:
            return self._audit.run_operation(
                "nodetool", "this machine", f"{name} job", arguments, reporting_faults(work(request, job))
            )

        return self._jobs.start(name, run, **arguments).progress(self._world.clock.monotonic_ms())

    def _check_time(self, request: nodetool.Restore) -> None:
        """Raise CallerError unless a time can select a snapshot. One in the future usually has the wrong zone."""
        if request.snapshot or request.repository is UNSET:
            raise CallerError(Status.ILLEGAL_PARAMETER, "--before needs --repository, and excludes --snapshot")
        now_ms = self._world.clock.wall_ms()
        if request.before_ms > now_ms + FUTURE_MS_MAX:
            text = f"--before is in the future, because it is now {format_utc(now_ms)}: check its date and zone"
            raise CallerError(Status.ILLEGAL_PARAMETER, text)

    async def _open(self, request: nodetool.JobRequest, job: Job, *, is_salvage: bool = False) -> Repository:
        retries = RetryPolicy(on_outage=job.report_outage)
        location = request.repository or (request.directory if isinstance(request, nodetool.Restore) else "")
        return await open_repository(self._node, location, retries, is_salvage=is_salvage)

    async def _backup(self, request: nodetool.Backup, job: Job) -> nodetool.BackupResult:
        creation = BackupCreation(self._node, self._capturer, job)
        if request.repository is UNSET:
            holder = lock_holder(self._node)
            return await creation.write_directory(request.directory, holder, local_replicas=request.local_replicas)
        if request.local_replicas:  # a snapshot would reuse another replica's shards, which have the same log positions
            raise CallerError(Status.ILLEGAL_PARAMETER, "--local-replicas needs a DIRECTORY, not --repository")
        await check_destination(self._node, request.repository)
        retries = RetryPolicy(on_outage=job.report_outage)
        repository = await open_destination(self._node, request.repository, retries, may_replace=request.new_repository)
        return await creation.add_snapshot(repository, lock_holder(self._node), allows_new_history=request.new_history)

    async def _restore(self, request: nodetool.Restore, job: Job) -> nodetool.RestoreResult:
        node, world, selection = self._node, self._world, _selection(request)
        if request.merge and (not selection.database or request.salvage or request.without_ttl):
            raise CallerError(
                Status.ILLEGAL_PARAMETER, "--merge needs --database, and excludes --salvage and --without-ttl"
            )
        await node.meta.barrier(node.deadline(BARRIER_MS))
        options = RestoreOptions(request.salvage, request.without_ttl, request.insert_rows)
        archive: Archive
        repository = None
        async with AsyncExitStack() as held:
            await self._remove_scratch()
            held.push_async_callback(self._remove_scratch)
            if request.repository is UNSET and await blocking(world, is_full_copy, world, request.directory):
                archive = await blocking(world, FullCopy, world, request.directory, options.is_salvage)
            else:
                repository = await self._open(request, job, is_salvage=options.is_salvage)
                await held.enter_async_context(locked(repository, lock_holder(self._node), job, read_only=True))
                archive, warnings = await self._open_snapshot(repository, request, selection)
            data = DataRestore(node, self._restore_services, archive, options, job)
            if not request.merge and not request.ignore_undo:
                check_restore(node.meta.state, archive.meta, selection)
            if request.merge:
                result = await MergingRestore(self._undo_services, data, selection, request.ignore_undo).run()
            elif selection.database:
                result = await SelectiveRestore(node, data, selection).run()
            else:
                revoked = await self._apply_revocations(archive, repository)
                result = await restore_cluster(node, data)
                if revoked:
                    result = structs.replace(result, warnings=[*(result.warnings or ()), *revoked])
        if request.repository is UNSET:
            return result
        return structs.replace(result, snapshot=archive.fingerprint, warnings=warnings + (result.warnings or []))

    async def _apply_revocations(self, archive: Archive, repository: Repository | None) -> list[WarningText]:
        """Take the revocations since a backup from its cluster if that is this one, or else from its last snapshot."""
        later: MetaState | None = self._node.meta.state
        is_own = cluster_id_of(archive.meta) == cluster_id_of(self._node.meta.state)
        if not is_own:
            if repository is None:
                return []
            later = await blocking(self._world, last_state_after, repository, archive.fingerprint)
        if later is None:
            return []
        return await apply_revocations(archive.meta.auth, later.auth, keeps_new_secrets=is_own)

    async def _open_snapshot(
        self, repository: Repository, request: nodetool.Restore, selection: RestoreSelection
    ) -> tuple[Archive, list[WarningText]]:
        """Open the snapshot to restore. Also return warnings about its choice."""
        if request.directory and len((await blocking(self._world, repository.snapshot_names)).all) > 1:
            raise CallerError(Status.ILLEGAL_PARAMETER, f"{request.directory} has several snapshots: use --repository")
        state = self._node.meta.state
        incomplete = selection.resumable_snapshots(state)
        if state.restore_attempt is not None:
            incomplete.append(state.restore_attempt.backup)
        cluster_id = cluster_id_of(state) if selection.database else ""
        choose = partial(choose_snapshot, find_foreign=partial(foreign_snapshots, state))
        snapshot, warnings = await blocking(
            self._world, choose, repository, request.snapshot, incomplete, cluster_id, request.before_ms
        )
        archive = await blocking(self._world, SnapshotArchive, repository, snapshot)
        if selection.database and not selection.is_in(archive.meta):
            other = await blocking(self._world, find_snapshot, repository, cluster_id, selection.is_in)
            advice = f"use --snapshot {other.id}, the newest that has it" if other else "no other snapshot has it"
            raise selection.not_found(archive.meta, advice)
        may_be_mistaken = not (
            request.snapshot or request.before_ms or selection.database or _has_databases(archive.meta)
        )
        if may_be_mistaken and (other := await blocking(self._world, find_snapshot, repository, "", _has_databases)):
            text = f"the newest snapshot has no databases: use --snapshot {other.id}, the newest that has some"
            raise CallerError(Status.ILLEGAL_PARAMETER, text)
        return archive, warnings

    async def _remove_scratch(self) -> None:
        await blocking(self._world, remove_scratch, self._world.files, scratch_directory(self._node))

    async def _verify(self, request: nodetool.Verify, job: Job) -> nodetool.VerifyResult:
        repository = await self._open(request, job)
        async with locked(repository, lock_holder(self._node), job, read_only=True):
            report = await RepositoryVerification(repository, job).run(request.snapshot)
        if not report.ok and repository.location not in self.damaged_repositories:
            self.damaged_repositories.append(repository.location)
        elif report.ok and not request.snapshot and repository.location in self.damaged_repositories:
            self.damaged_repositories.remove(repository.location)
        return report

    async def _prune(self, request: nodetool.Prune, job: Job) -> nodetool.PruneResult:
        retention = nodetool.requested_retention(request)
        is_current = False
        try:
            await self._node.meta.barrier(self._node.write_deadline())  # another node may have begun a restore
            is_current = True
        except CallerError as error:  # a prune may be the only way to free the disk that keeps the cluster down
            logger.warning("the prune may not know of a restore that has just begun: %s", error.message)
        in_use = snapshots_in_use(self._node.meta.state)
        repository = await self._open(request, job)
        if is_current and any(retention) and self._node.meta.state.features.backup_histories:
            snapshots, _ = await blocking(self._world, repository.snapshots)
            await check_own_history(self._node, repository.location, snapshots)
        return await Pruning(repository, retention, request.snapshots, in_use, bool(request.dry_run), job).run(
            lock_holder(self._node)
        )

    async def _list(self, request: nodetool.ListBackups) -> nodetool.RepositoryListing:
        repository = await open_repository(self._node, request.repository, BRIEF_RETRIES)
        snapshots, corrupt = await reporting_faults(blocking(self._world, repository.snapshots))
        if corrupt:  # this takes no lock, so a prune may just have removed them
            snapshots, corrupt = await reporting_faults(blocking(self._world, repository.snapshots))
        listed = [
            nodetool.ListedSnapshot(item.id, item.taken_ms, item.cluster_id, item.bytes, item.added_bytes)
            for item in snapshots
        ]
        return nodetool.RepositoryListing(listed, corrupt)

    async def _progress(self, request: nodetool.GetJob) -> nodetool.JobProgress:
        return self._jobs.progress(request.job or None)

    async def _content(self, _: nodetool.GetContents) -> nodetool.Contents:
        digests = await self._contents.digests()
        tables = self._node.meta.state.tables.all_tables()
        names = {table.storage_path: table.full_name for table in tables if table.storage_path in digests}
        return nodetool.Contents(digests, names)


def _normalize_location(request: nodetool.JobRequest) -> None:
    """Normalize a job's repository, or else its directory. Raises CallerError if it is invalid."""
    if isinstance(request, nodetool.Backup | nodetool.Restore):
        request.directory = request.directory.rstrip("/") if request.repository is UNSET else ""
        if request.directory.startswith("/"):
            return
        if request.repository is UNSET:
            shown = redact_location(request.directory)
            text = f"expected the absolute path of a directory on this node, not {shown!r}; for S3, use --repository"
            raise CallerError(Status.ILLEGAL_PARAMETER, text)
    request.repository = parse_location(request.repository or "")


def _has_databases(state: MetaState) -> bool:
    return bool(state.databases() or state.tables.databases())


def _selection(request: nodetool.Restore | nodetool.AbortRestore) -> RestoreSelection:
    selection = RestoreSelection(request.database, request.table, request.new_database or "")
    if any(selection) and not selection.database:
        raise CallerError(Status.ILLEGAL_PARAMETER, "--table and --as need --database")
    return selection
