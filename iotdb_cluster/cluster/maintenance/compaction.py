"""Compaction on a node: one job at a time, from each data group in turn, at a limited rate.

A job runs in steps on a worker thread, with pauses that keep it below `compaction_bytes_per_s` and let queries go
first. It never changes the result of a query; an aborted job leaves only a file that no manifest refers to.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.maintenance.erasure import Erasure
from iotdb_cluster.cluster.maintenance.query_priority import QueryPriority
from iotdb_cluster.cluster.replicas import MetaMachine, NodeContext, mark_unreadable
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import MERGE, CompactionRequest
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.histogram import Durations
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_text
from iotdb_cluster.data.copies import GroupCopy
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.query.requests import MergeInfo
from iotdb_cluster.runtime.job_activity import note_failure, note_progress
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.time_share import TimeShare
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.runtime.world import disk_is_full, is_file_damage
from iotdb_cluster.storage import AnyCompactionJob, MergeRequest, ShardId, Store

logger = logging.getLogger(__name__)

PAUSE_MS = 200  # pause after a round that ran a job
IDLE_MS = 2_000  # pause after a round that found no work
WAITING_MS = 500  # the same, if a shard's wait ends within `WAITING_HORIZON_MS`; its next flush may shorten that
WAITING_HORIZON_MS = 120_000
CONVERSION_SHARE = 0.25  # of the time
LAST_FLUSH_MARGIN_MS = 600_000  # beyond the maximum age of memtables, until a partition that has ended is in files
STEP_BYTES = 1 * MIB
SURVEY_SHARE = 0.1  # of the time, for each group's surveys of deletions
BACKUP_WAIT_MS_MAX = 240_000  # well within the time for which a backup waits for a group, and keeps the others pinned
BACKUP_POLL_MS = 100
PACKING_STEPS_MAX = 32  # for each group in a round
BACKUP_STEP_SHARDS = 256  # examined at a time on the event loop


@dataclass(slots=True)
class _RunningJob:
    job: AnyCompactionJob
    since_ms: int


class Compaction:
    """Merges chunk files, and removes replaced ones once no reader uses them."""

    def __init__(
        self, node: NodeContext, meta: MetaMachine, checkpoints: Checkpointer, free_bytes: Callable[[], int]
    ) -> None:
        """Register the MERGE handler. `free_bytes` returns the node's free disk space, as last measured."""
        self._free_bytes = free_bytes
        self._conversion_share = TimeShare(node.world.clock, CONVERSION_SHARE)
        self._survey_shares = defaultdict[int, TimeShare](lambda: TimeShare(node.world.clock, SURVEY_SHARE))  # by group
        self._interval_ms = 0  # before the next round
        self._node = node
        self._checkpoints = checkpoints
        self._requested = asyncio.Event()
        self._erasure = Erasure(node, meta, checkpoints, self._requested.set)
        self._request = MergeRequest.NONE
        self._requested_at_ms = 0
        self._is_applying_request = False
        self._running: _RunningJob | None = None
        self._priority = QueryPriority(node.query_budget, node.world.clock)
        self.runs = Durations()
        self.written_bytes = 0
        self._activity = node.runner.add(
            MaintenanceJob("compaction", self._run_round, lambda: self._interval_ms, share=1, wakeup=self._requested)
        )
        node.calls.serve(MERGE, self._handle_merge)

    async def _run_round(self) -> None:
        """Run one compaction job of each group, and remove obsolete files."""
        await self._apply_request()
        await self._erasure.advance()
        busy = self._erasure.is_pending
        for group_id, machine in list(self._node.machines.items()):
            with self._activity.attempt(f"group {group_id}"):
                if self._node.machines.get(group_id) is machine and self._survey_shares[group_id].is_due:
                    await self._survey(group_id, machine.data.store)
                if self._node.machines.get(group_id) is machine:
                    busy |= await self._compact(group_id, machine.data.store)
        busy |= await self._convert()
        self._interval_ms = PAUSE_MS if busy else self._idle_ms()

    async def _compact(self, group_id: int, store: Store) -> bool:
        """Run a store's next job, and return whether it may have more work."""
        if self._room_bytes() < 0:  # the node may be unable to accept the log up to the drop entry
            store.compaction.abandon(self._is_dropped)
        self._update_current_partition(store)
        job = store.compaction.pick(self._node.world.clock.monotonic_ms(), self._room_bytes())
        if job is not None:
            with self._activity.attempt(f"shard {job.shard}"):
                await self._run_job(store, job)
        if self._room_bytes() > 0:
            await self._shorten_manifests(group_id, store)
        if store.has_garbage:  # also after drops, and after the last reader of a replaced file has closed
            await self._checkpoints.collect_garbage(group_id)
        for _ in range(PACKING_STEPS_MAX):
            if not store.pack_idle():
                break
            await next_turn()
        return job is not None or store.compaction.is_search_incomplete or store.has_unexamined

    def _update_current_partition(self, store: Store) -> None:
        settings = self._node.settings
        flushed_until_ms = self._node.world.clock.wall_ms() - settings.memtable_flush_age_ms - LAST_FLUSH_MARGIN_MS
        if self._node.meta.state.settings:  # a node that has just started may not have replayed them yet
            store.current_partition = self._node.partition_at(flushed_until_ms)

    async def _shorten_manifests(self, group_id: int, store: Store) -> None:
        """Rewrite the manifests of finished shards, whose edits each start would otherwise replay and sync."""

        def rewrite(shard: ShardId, data: DataGroup) -> None:
            data.store.rewrite_manifest(shard)

        for shard in store.compaction.take_settled():
            try:
                await self._checkpoints.run_between_flushes(group_id, partial(rewrite, shard))
            except SystemFault as error:
                if not disk_is_full(error):
                    raise
                logger.warning("cannot shorten the manifest of shard %s, the disk is full: %s", shard, error)
                note_failure(str(error))
            note_progress()

    async def _convert(self) -> bool:
        """Convert the node's newest outdated files, if that is due. Return whether a job ran."""
        began_ms = self._node.world.clock.monotonic_ms()
        if not self._conversion_share.is_due:
            return False
        for store in sorted(
            self._stores(), key=lambda store: store.compaction.newest_outdated_partition(), reverse=True
        ):
            if (job := store.compaction.pick_conversion(self._room_bytes())) is not None:
                with self._activity.attempt("the files of earlier releases"):
                    await self._run_job(store, job)
                self._conversion_share.charge(began_ms)
                return True
        return False

    def _stores(self) -> list[Store]:
        return [machine.data.store for machine in self._node.machines.values()]

    def _room_bytes(self) -> float:
        """Return half of the disk space above the reserve, so that a job leaves room for the inserts meanwhile."""
        return (self._free_bytes() - self._node.settings.disk_free_min_bytes) / 2

    def _idle_ms(self) -> int:
        now_ms = self._node.world.clock.monotonic_ms()
        is_waiting = any(
            store.compaction.backlog.next_due_ms <= now_ms + WAITING_HORIZON_MS for store in self._stores()
        )
        return WAITING_MS if is_waiting else IDLE_MS

    @property
    def outdated_bytes(self) -> int:
        """The size of the node's chunk files that await conversion to the latest version."""
        return sum(store.compaction.outdated_bytes for store in self._stores())

    def findings(self) -> list[Finding]:
        """Return advice for `iotdb doctor` while files await conversion."""
        if not (size := self.outdated_bytes):
            return []
        description = (
            f"{math.ceil(size / MIB):,} MiB of data files await conversion, and are slower to query until then"
        )
        return [Finding.advice(description, "wait; if the amount does not fall, free disk space")]

    def _is_dropped(self, database_id: int) -> bool:
        state = self._node.meta.state
        return database_id <= state.applied and state.database(database_id) is None

    async def _survey(self, group_id: int, store: Store) -> None:
        """Estimate on a worker how much of a store's files is deleted, and how many rows they have."""
        began_ms = self._node.world.clock.monotonic_ms()
        survey = store.compaction.survey()
        if survey is None:
            return
        try:
            await self._node.world.workers.run(survey.run)
        finally:
            corrupt = survey.finish()
        for shard, reason in corrupt.items():
            store.mark_corrupt(shard, reason)
            logger.error("cannot compact corrupt shard %s: %s", shard, reason)
        self._survey_shares[group_id].charge(began_ms)

    async def _apply_request(self) -> None:
        """Apply a MERGE statement or, before cluster level 12, a FULL MERGE. That flushes first."""
        self._requested.clear()
        request, self._request = self._request, MergeRequest.NONE
        if not request:
            return
        self._is_applying_request = True
        if request is MergeRequest.FULL:
            await self._checkpoints.catch_up()
        for group_id, machine in list(self._node.machines.items()):
            if request is MergeRequest.FULL:
                await self._checkpoints.checkpoint(group_id)
            machine.data.store.compaction.request_merge(request)
        self._is_applying_request = False

    async def _run_job(self, store: Store, job: AnyCompactionJob) -> None:
        """Run a compaction job, which damage or a full disk can abort."""
        begun_ms = self._node.world.clock.monotonic_ms()
        self._running = _RunningJob(job, self._node.world.clock.wall_ms())
        try:
            await self._checkpoints.undo_copies.save()
            await self._run_steps(job)
        except CorruptData as error:
            note_failure(str(error))
            if not job.is_obsolete:
                store.mark_corrupt(job.shard, str(error))
            logger.error("cannot compact corrupt shard %s: %s", job.shard, error)
        except SystemFault as error:
            note_failure(str(error))
            # A bad sector counts as corruption, because the same job would stop the node after every start.
            if is_file_damage(error) and await mark_unreadable(self._node.world, store, job.input_paths):
                logger.error("cannot compact unreadable shard %s: %s", job.shard, error)
                return
            if not disk_is_full(error):
                raise
            logger.warning("cannot compact shard %s, the disk is full: %s", job.shard, error)
            await self._activity.pause(IDLE_MS)
        finally:
            self._running = None
            self.runs.add(self._node.world.clock.monotonic_ms() - begun_ms)
            self.written_bytes += job.written
            job.finish()

    async def _run_steps(self, job: AnyCompactionJob) -> None:
        """Run a job to its end, with pauses for queries and for the rate limit."""
        while True:
            with self._activity.paused():
                await self._priority.wait()
            written_before = job.written
            if await self._node.world.workers.run(job.step, STEP_BYTES, self._priority.should_pause):
                return
            await self._activity.limit_rate(job.written - written_before, self._node.settings.compaction_bytes_per_s)

    # --- backups ------------------------------------------------------------------------------------------------------

    async def merge_for_backup(self, group_id: int, copy: GroupCopy) -> bool:
        """Wait a limited time for the merges that a recent load still needs, and return whether there were any.

        In that case `copy` is released, and the caller must pin the group again.
        """
        machine = self._node.machines.get(group_id)
        if machine is None or not (waiting := await self._hasten(group_id, machine.data.store)):
            return False
        copy.release()
        self._requested.set()
        deadline = self._node.deadline(BACKUP_WAIT_MS_MAX)
        while waiting and not deadline.passed and self._node.machines.get(group_id) is machine:
            if machine.data.store.compaction.delays_backup(waiting[-1]):
                await asyncio.sleep(BACKUP_POLL_MS / 1000)
            else:
                waiting.pop()
        return True

    async def _hasten(self, group_id: int, store: Store) -> list[ShardId]:
        """Request the merges that should precede a backup, and return their shards."""
        self._update_current_partition(store)
        waiting = []
        shards = sorted(store.unpacked_shards())  # the others have at most one file
        for begin in range(0, len(shards), BACKUP_STEP_SHARDS):
            await self._survey(group_id, store)  # of the files that were just flushed
            for shard_id in shards[begin : begin + BACKUP_STEP_SHARDS]:
                store.compaction.hasten_for_backup(shard_id)
                if store.compaction.delays_backup(shard_id):
                    waiting.append(shard_id)
            await asyncio.sleep(0)
        return waiting

    # --- MERGE, SHOW MERGE --------------------------------------------------------------------------------------------

    async def _handle_merge(self, request: CompactionRequest, _: Deadline) -> None:
        """Record a MERGE request and return. The merge runs in the background, and SHOW MERGE lists it."""
        self._request = max(self._request, MergeRequest.FULL if request.full else MergeRequest.OVERLAPPING)
        self._requested_at_ms = self._node.world.clock.wall_ms()
        self._requested.set()

    def tasks(self) -> list[MergeInfo]:
        """Return this node's running merge and the requested merges that are waiting."""
        merges = self._erasure.tasks()
        if self._request or self._is_applying_request:  # not all shards know of it yet
            merges.append(MergeInfo("root", "root-all-waiting", self._requested_at_ms, "0%"))
        since_ms = merges[0].created_ms if merges else self._requested_at_ms
        running = self._running
        if running is not None:
            job = running.job
            percent = min(99, 100 * job.written // max(1, job.bytes))
            merges.append(self._merge_info(job.shard, f"{len(job.input_paths)}-files", running.since_ms, f"{percent}%"))
        for machine in self._node.machines.values():
            waiting = [
                shard
                for shard in machine.data.store.compaction.pending_merges()
                if running is None or shard != running.job.shard
            ]
            merges += [self._merge_info(shard, "waiting", since_ms, "0%") for shard in waiting]
        return sorted(merges, key=lambda info: (info.database, info.task))

    def _merge_info(self, shard: ShardId, suffix: str, since_ms: int, progress: str) -> MergeInfo:
        database = self._node.meta.state.database(shard.database_id)
        path = f"database {shard.database_id}" if database is None else database.path
        return MergeInfo(path, f"{path}-{key_text(shard.shard_key)}-{suffix}", since_ms, progress)
