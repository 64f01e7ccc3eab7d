"""Periodic work of a node: checkpoints with their flushes, compaction of the log, expiry of idle cursors.

A group's checkpoint at index p is published once all memtables are flushed up to p. The log may then drop the entries
up to p, except those that a member still needs (the low-water mark, which the leader announces). If a group makes the
log exceed `log_bytes_max`, unreachable members no longer hold back the mark, and get a snapshot when they return.
Beyond twice the limit, reachable members do not hold it back either, so a slow member cannot make the log grow forever.
While little is written, entries that no member needs are dropped from all old segments, and the log's files shrink.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.cluster.log import CompactRecord, submit_and_wait
from iotdb_cluster.cluster.maintenance.undo_copies import UndoCopies
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import (
    DataMachine,
    LowWaterMarks,
    MetaMachine,
    NodeContext,
    is_damaged_input,
    set_file_format,
    wait_until_current,
)
from iotdb_cluster.cluster.serving import PointServing
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import FLUSH, FlushRequest
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault, check
from iotdb_cluster.common.histogram import Durations
from iotdb_cluster.common.limits import MAINTENANCE_THREADS, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.data.copies import GroupCopy
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.query.requests import FlushTasksInfo
from iotdb_cluster.raft import ConfState, RaftSnapshot
from iotdb_cluster.runtime.job_activity import note_failure, note_progress
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.runtime.world import World, disk_is_full, is_file_damage
from iotdb_cluster.storage import AnyFlushJob, PinnedShard, ShardId, Store
from iotdb_cluster.storage.maintenance.spill_job import SpillJob

logger = logging.getLogger(__name__)

ROUND_MS = 200
BUDGET_SHARE = 0.4  # The largest group is flushed if all memtables together exceed this share of their allowance.
# Cursors are closed if all memtables together exceed CURSOR_SHARE of that allowance, and the flushed memtables
# that cursors pin exceed PINNED_SHARE of it.
CURSOR_SHARE = 0.9
PINNED_SHARE = 0.1
KEPT_ENTRIES = 100  # entries below the checkpoint that stay in the log for members that are slightly behind
PINNED_PAUSE_MS = 5_000  # minimum interval between checkpoints that only free disk space
# Entries that a restart may have to replay, in all groups together: about 2 s. Single rows fill no memtable for hours.
REPLAY_ENTRIES_MAX = 50_000
IDLE_FLUSH_MS = 60_000  # a group without writes for this long is flushed to free its memory
IDLE_FLUSH_BYTES_MIN = 8 * MIB  # an idle group with smaller memtables is not flushed, to avoid small files
QUIET_MS = 3_000  # the log is quiet if it takes longer than this ...
QUIET_SEGMENT_SHARE = 1 / 16  # ... to fill this share of a segment
COMPACT_STEP = 100  # the log is compacted by at least this many entries
DISK_FULL_PAUSE_MS = 2_000  # delay before retrying a flush that failed because the disk was full
DISK_FULL_MESSAGE = "the disk is full: unflushed data remains in memory and in the log"
LOG_USAGE_MAX = 2.0  # multiple of the log's limit beyond which entries are not even kept for slow members
SMALL_FLUSHES = MAINTENANCE_THREADS  # number of small flush jobs that run concurrently
SMALL_FLUSH_BYTES = 64 * 1024  # a flush job is small if its memtables are no larger than this
MEMORY_RELEASE_BYTES = 32 * MIB  # free memory is returned to the system after this much has been flushed
CATCH_UP_MS_MAX = 1_000  # how long FLUSH waits for a replica to apply all acknowledged writes
UNREACHABLE_MS = 3_000  # a member counts as unreachable after this long without a message to its leader
PINNED_PER_TURN = tunable(200, tests=(1,))  # sections and unpacked shards of a copy: a few milliseconds
STALL_MS = 15_000  # much longer than the largest flush takes


class DiskWork:
    """The running jobs that write to the data directories."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._running = 0
        self._progress_ms = 0.0  # when a job last ended, or began while no other was running

    async def run(self, work: Callable[..., object], *args: Any) -> None:
        """Run a job on a worker."""
        if not self._running:
            self._progress_ms = self._world.clock.monotonic_ms()
        self._running += 1
        try:
            await self._world.workers.run(work, *args)
        finally:
            self._running -= 1
            self._progress_ms = self._world.clock.monotonic_ms()
        note_progress()

    def stalled_ms(self) -> float:
        """Return for how long none of the running jobs has ended, or 0 if that is less than `STALL_MS`."""
        waited_ms = self._world.clock.monotonic_ms() - self._progress_ms
        return waited_ms if self._running and waited_ms >= STALL_MS else 0.0


def _is_small(job: AnyFlushJob | SpillJob) -> bool:
    return job.bytes <= SMALL_FLUSH_BYTES


@dataclass(slots=True)
class _GroupStatus:
    """The state of one group's checkpoints and log compaction."""

    checkpointed_ms: float  # time of the last checkpoint, or when the group was first seen
    not_before_ms: float = 0.0  # no flush until then, because the disk was full
    spilled_ms: float = -math.inf  # when `spill_if_due` last began a checkpoint
    bytes: int = 0  # size of the group's unflushed memtables in the last round
    changed_ms: float = 0.0  # when that size last changed
    low_water: int = 0  # all members have the entries up to this index
    reachable_low_water: int = 0  # all reachable members have the entries up to this index
    compacted: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    term: int = 0  # the leader term to which `last_contact_ms` applies
    last_contact_ms: dict[int, float] = field(default_factory=dict)  # by member


class Checkpointer:
    """Writes a node's checkpoints, and limits the size of its log and memtables."""

    def __init__(self, node: NodeContext, meta: MetaMachine, cursors: PointServing, undo_copies: UndoCopies) -> None:
        self._node = node
        self._meta = meta
        self._cursors = cursors
        self.undo_copies = undo_copies
        self._statuses: dict[int, _GroupStatus] = {}
        self._log_usage: dict[int, float] = {}  # by replica: retained log as a multiple of the limit
        self._log_bytes_written = 0  # the log's counter at `_log_grew_ms`
        self._log_grew_ms = node.world.clock.monotonic_ms()
        self._flushing = 0  # number of running flush jobs
        self.disk_work = DiskWork(node.world)
        self.flushes = Durations()
        self.flushed_bytes = 0  # total memory freed by flushes
        self._released_bytes = 0  # `flushed_bytes` when memory was last returned to the system
        self._requested = asyncio.Event()
        # Pending FLUSH statements: the database ids (None for all), and the future that the caller awaits.
        self._requests: list[tuple[frozenset[int] | None, asyncio.Future[None]]] = []
        job = MaintenanceJob("checkpoints", self._run_round, ROUND_MS, share=1, wakeup=self._requested)
        self._activity = node.runner.add(job)
        node.calls.serve(FLUSH, self._handle_flush)

    def memory_bytes(self) -> int:
        """Return the total size of the node's memtables. Safe on any thread."""
        return sum([machine.data.store.memory_bytes() for machine in tuple(self._node.machines.values())])

    def flush_tasks(self) -> FlushTasksInfo:
        """Return the numbers of sealed memtables: in total, being flushed, and waiting."""
        total = sum(machine.data.store.sealed_count() for machine in self._node.machines.values())
        working = min(self._flushing, total)
        return FlushTasksInfo(total, working, total - working)

    async def _run_round(self) -> None:
        if self._requested.is_set():
            await self._serve_requests()
        await self.run_once()

    async def _serve_requests(self) -> None:
        """Execute the pending FLUSH statements and wake their callers."""
        self._requested.clear()
        await self._maintain_meta()
        requests, self._requests = self._requests, []
        selections = [database_ids for database_ids, _ in requests if database_ids is not None]
        everything = len(selections) < len(requests)
        await self.catch_up()
        done = True
        for group_id in list(self._node.machines):
            if everything:
                done &= await self.checkpoint(group_id)
            else:
                done &= await self._flush_databases(group_id, frozenset[int]().union(*selections))
        for _, waiter in requests:
            if not waiter.done() and done:
                waiter.set_result(None)
            elif not waiter.done():
                waiter.set_exception(CallerError(Status.WRITE_PROCESS_REJECT, DISK_FULL_MESSAGE))

    async def collect_garbage(self, group_id: int) -> None:
        """Remove obsolete files of a group. On a full disk some may have to wait for a later call."""
        async with self._status(group_id).lock:  # prevents a concurrent removal of the directory
            if group_id not in self._node.machines:
                return
            try:
                await self.disk_work.run(self._node.machines[group_id].data.store.collect_garbage)
            except SystemFault as error:
                if not disk_is_full(error):
                    raise
                logger.warning("group %d: cannot remove all obsolete files yet: %s", group_id, error)
                note_failure(str(error))

    async def run_between_flushes[T](self, group_id: int, work: Callable[[DataGroup], T]) -> T | None:
        """Call `work` on a worker while a group's replica is neither flushed nor removed. Return None if it is gone."""
        if group_id not in self._node.machines:
            return None
        async with self._status(group_id).lock:
            machine = self._node.machines.get(group_id)
            return None if machine is None else await self._node.world.workers.run(work, machine.data)

    async def forget(self, group_id: int) -> None:
        """Discard the status of a group that was closed on this node, and wait for its running flush to end."""
        status = self._statuses.pop(group_id, None)
        if status is not None:
            async with status.lock:
                pass

    async def run_once(self) -> None:
        """Expire cursors, write the checkpoints that are due, and compact the log."""
        self._cursors.expire()
        self._free_pinned()
        for machine in self._node.machines.values():
            machine.data.store.shared_shards_min = self._node.settings.shared_shards_min
            set_file_format(machine.data.store, self._node.settings, self._node.world)
        self._log_usage = self._measure_log_usage()
        self._track_log_growth()
        await self._maintain_meta()
        await self._remove_replaced()
        now = self._node.world.clock.monotonic_ms()
        for group_id in self._due_groups(now):
            with self._activity.attempt(f"group {group_id}"):
                await self.checkpoint(group_id)
        for group in list(self._node.driver.groups.values()):
            if group.id:
                self._compact_log(group)
        if self._log_is_quiet() and self._memtables_are_idle(now):
            self._node.log.shrink()
        if self.flushed_bytes - self._released_bytes >= MEMORY_RELEASE_BYTES:
            self._released_bytes = self.flushed_bytes
            await self._node.world.workers.run(self._node.world.release_memory)

    def _pinned_bytes(self) -> int:
        return sum(machine.data.store.pinned_bytes() for machine in self._node.machines.values())

    def _is_memory_low(self) -> bool:
        """Return whether the unflushed memtables exceed their share of what the pinned ones leave."""
        unflushed = sum(machine.data.store.unflushed_bytes() for machine in self._node.machines.values())
        return unflushed > BUDGET_SHARE * (self._node.memory.memtables.allowed_bytes - self._pinned_bytes())

    def _free_pinned(self) -> None:
        """Close the oldest cursor if memory is low because cursors pin flushed memtables."""
        pinned = self._pinned_bytes()
        budget = self._node.memory.memtables.allowed_bytes
        if pinned > PINNED_SHARE * budget and self.memory_bytes() > CURSOR_SHARE * budget:
            logger.warning("cursors pin %d bytes of flushed memtables, closing the oldest cursor", pinned)
            self._cursors.end_oldest("its memory was needed for writes")

    def _measure_log_usage(self) -> dict[int, float]:
        """Return how much log each replica retains, as a multiple of the byte or entry limit."""
        settings = self._node.settings
        usage = {pin.replica: pin.bytes_behind / settings.log_bytes_max for pin in self._node.log.pins()}
        for group in self._node.driver.groups.values():
            entry_count = group.log.last_index() - group.log.first_index() + 1
            usage[group.replica] = max(usage.get(group.replica, 0.0), entry_count / settings.log_entries_max)
        usage.update(dict.fromkeys(self._node.log.pins_damaged_segment(), math.inf))  # a start could not read it
        return usage

    def _track_log_growth(self) -> None:
        written = self._node.log.bytes_written
        if written - self._log_bytes_written > QUIET_SEGMENT_SHARE * self._node.settings.log_segment_bytes:
            self._log_bytes_written, self._log_grew_ms = written, self._node.world.clock.monotonic_ms()

    def _log_is_quiet(self) -> bool:
        """Return whether little is being written. A busy log keeps its segments, since creating them is expensive."""
        return self._node.world.clock.monotonic_ms() - self._log_grew_ms > QUIET_MS

    def _memtables_are_idle(self, now: float) -> bool:
        """Return whether each group's memtables are empty, or have not changed for a long time."""
        statuses = map(self._status, self._node.machines)
        return all(not status.bytes or now - status.changed_ms > IDLE_FLUSH_MS for status in statuses)

    def _blocks_shrinking(self, group_id: int) -> bool:
        """Return whether a group needlessly holds a stale segment, or an old one of a quiet log."""
        group, log = self._node.driver.groups.get(group_id), self._node.log
        if group is None or self._status(group_id).low_water < group.log.first_index():
            return False
        return (
            self._log_is_quiet() and log.pins_old_segment(group.replica)
        ) or group.replica in log.pins_stale_segment()

    def _status(self, group_id: int) -> _GroupStatus:
        status = self._statuses.get(group_id)
        if status is None:
            status = self._statuses[group_id] = _GroupStatus(self._node.world.clock.monotonic_ms())
        return status

    def _due_groups(self, now: float) -> list[int]:
        """Return the ids of the groups that need a checkpoint now.

        If the log is too long, the group that pins its oldest entries comes first, because that frees segments;
        otherwise the largest.
        """
        # No flush frees what queries pin. If that counted, each round would write a tiny file until they end.
        sizes = {group_id: machine.data.store.unflushed_bytes() for group_id, machine in self._node.machines.items()}
        due = []
        memory_is_low = self._is_memory_low()
        log_full = (
            max(self._log_usage.values(), default=0.0) > 1
            or self._node.log.bytes_pinned() > self._node.settings.log_bytes_max
        )
        usage = {group_id: self._usage_of(group_id) if log_full else 0.0 for group_id in sizes}
        slowest_to_replay = self._slowest_to_replay()
        for group_id, size in sorted(sizes.items(), key=lambda item: (-usage[item[0]], -item[1])):
            status = self._status(group_id)
            if size != status.bytes:
                status.bytes, status.changed_ms = size, now
            if now < status.not_before_ms:
                continue
            blocks_shrinking = self._blocks_shrinking(group_id)
            is_idle = (
                now - status.changed_ms > IDLE_FLUSH_MS
                and (size > IDLE_FLUSH_BYTES_MIN or (blocks_shrinking and self._node.log.has_grown))
                and self._unpublished_entries(group_id)
            )
            aged = now - status.checkpointed_ms > self._node.settings.memtable_flush_age_ms
            old = aged and (size or self._unpublished_entries(group_id))
            data = self._node.machines[group_id].data
            # The checkpoint frees log segments, or the schema files of a dropped database.
            frees_space = log_full or (blocks_shrinking and not size) or data.last_drop > data.published
            stale = (
                frees_space and now - status.checkpointed_ms > PINNED_PAUSE_MS and self._unpublished_entries(group_id)
            )
            is_large = size > self._node.settings.memtable_flush_bytes or (size and memory_is_low)
            is_required = group_id == slowest_to_replay or (data.needs_checkpoint and not data.store.corrupt)
            if is_large or old or is_idle or stale or is_required:
                due.append(group_id)
                memory_is_low = False
        return due

    def _slowest_to_replay(self) -> int | None:
        """Return the group with the most entries to replay, or None if a restart would be quick enough.

        Groups with a corrupt shard do not count; see `_must_spill`.
        """
        entry_counts = {
            group_id: self._unpublished_entries(group_id)
            for group_id, machine in self._node.machines.items()
            if not machine.data.store.corrupt
        }
        if sum(entry_counts.values()) <= REPLAY_ENTRIES_MAX:
            return None
        return max(entry_counts, key=entry_counts.__getitem__)

    def _usage_of(self, group_id: int) -> float:
        """Return how much log a group's local replica retains, as a multiple of the limit."""
        group = self._node.driver.groups.get(group_id)
        return 0.0 if group is None else self._log_usage.get(group.replica, 0.0)

    def _unpublished_entries(self, group_id: int) -> int:
        """Return the number of a group's entries that a restart would replay."""
        data = self._node.machines[group_id].data
        return data.applied - data.published

    # --- checkpoints --------------------------------------------------------------------------------------------------

    async def _maintain_meta(self) -> None:
        """Checkpoint the meta group and compact its log; members that need dropped entries get a snapshot."""
        group = self._node.driver.groups.get(0)
        if group is not None and group.leads:
            self._status(0).low_water = self._low_water(group)[0]
        over_limit = self._usage_of(0) > 1
        frees_space = over_limit or self._blocks_shrinking(0)
        due = self._meta.checkpoint_due
        if due or (frees_space and self._meta.members_known and self._meta.index > self._meta.checkpointed):
            self._meta.checkpoint_requested = False
            snapshot = self._meta.snapshot()
            await self._wait_for_stored_members(0, self._meta.members_index)
            try:
                await self.disk_work.run(self._meta.write_checkpoint, snapshot)
            except OSError as error:
                if not disk_is_full(error):
                    raise
                logger.warning("cannot checkpoint the meta group at index %d: %s", snapshot.index, error)
                note_failure(str(error))
                return
            self._meta.checkpointed = max(self._meta.checkpointed, snapshot.index)  # a newer snapshot may have arrived
            self._meta.checkpoints_written += 1
        elif not frees_space:
            return
        keep = self._meta.checkpointed if over_limit else self._meta.compactable_index
        if frees_space:
            keep = max(keep, min(self._meta.checkpointed, self._status(0).low_water))
        if group is not None and keep >= group.log.first_index():
            self._node.log.submit([CompactRecord(group.replica, keep, group.log.term(keep))], lambda: None)

    async def checkpoint(self, group_id: int) -> bool:
        """Flush a group's memtables and publish its state. Return False if the disk is full.

        Raises SystemFault for other disk errors.
        """
        if group_id not in self._node.machines:
            return True
        status = self._status(group_id)
        async with status.lock:
            machine = self._node.machines.get(group_id)
            if machine is None:
                return True
            if not await self._try_flush(group_id, self._checkpoint(machine)):
                return False
            status.checkpointed_ms = self._node.world.clock.monotonic_ms()
        return True

    async def _try_flush(self, group_id: int, flush: Coroutine[Any, Any, None]) -> bool:
        """Run `flush`. Return False if the disk is full; the data then stays in memory for a later retry.

        Flushes must not use the reserve that a node releases when it starts on a full disk: the log may need it.
        """
        settings = self._node.settings
        try:
            if self._node.world.files.free_bytes(settings.data_paths[0]) < settings.start_reserve_bytes:
                raise OSError(errno.ENOSPC, "not enough free space", settings.data_paths[0])
            await flush
        except (SystemFault, OSError) as error:
            if not disk_is_full(error):
                raise
            logger.warning("cannot flush group %d, its data stays in memory: %s", group_id, error)
            note_failure(str(error))
            self._status(group_id).not_before_ms = self._node.world.clock.monotonic_ms() + DISK_FULL_PAUSE_MS
            return False
        finally:
            flush.close()  # the coroutine never started if the check of free space failed
        return True

    async def _checkpoint(self, machine: DataMachine) -> None:
        data, members, members_known = machine.data, machine.members, machine.members_known
        members_index = machine.members_index
        corrupt = set(data.store.corrupt)
        is_spilling = bool(corrupt) and self._must_spill(data)
        repairs = data.store.repairs_finished if is_spilling else 0
        checkpoint = data.freeze()
        spills = data.store.spill(corrupt) if is_spilling else []
        try:  # flushing comes first, so that cancellation leaves no sealed memtable without a job
            await self._flush(checkpoint.jobs)
            await self._flush(spills)
        finally:
            for job in spills:
                job.abort()
        if data.store.corrupt:
            await self.disk_work.run(data.store.persist_corruption)
        # No other replica is known to stay intact, so the log keeps a corrupt shard's changes until they are spilled.
        if (corrupt or data.store.corrupt) and not is_spilling:
            return
        await self._wait_for_stored_members(data.number, members_index)
        if is_spilling and data.store.repairs_finished != repairs:  # the repaired shard may have taken memtables over
            return
        await self.disk_work.run(data.publisher(checkpoint))
        if machine.data is data:  # otherwise a received snapshot has replaced the replica
            machine.checkpointed = (checkpoint.index, members) if members_known else None
        await self.disk_work.run(data.store.collect_garbage)

    def _must_spill(self, data: DataGroup) -> bool:
        """Return whether the changes to a group's corrupt shards hold too much log or memory, and can be spilled.

        Most shards are repaired long before that.
        """
        if data.store.is_repairing:
            return False
        if data.number not in self._node.driver.groups:
            return True  # a forced recovery discards the log
        held_bytes = sum(map(data.store.shard_memory, list(data.store.corrupt)))
        bytes_max = min(IDLE_FLUSH_BYTES_MIN, self._node.settings.memtable_flush_bytes)
        if held_bytes > (0 if self._is_memory_low() else bytes_max):
            return True
        return data.applied - data.published > (0 if self._usage_of(data.number) > 1 else REPLAY_ENTRIES_MAX)

    async def spill_if_due(self, data: DataGroup) -> None:
        """Write a checkpoint if a group must spill. Call this between attempts to repair, which prevent that."""
        if data.number not in self._node.machines:
            return
        since_ms = self._node.world.clock.monotonic_ms() - self._status(data.number).spilled_ms
        if data.store.corrupt and since_ms > PINNED_PAUSE_MS and self._must_spill(data):
            self._status(data.number).spilled_ms += since_ms
            await self.checkpoint(data.number)

    async def spill(self, group_id: int, shard: ShardId) -> None:
        """Write the memtables of a corrupt shard to its spill, without a checkpoint. Raises CallerError."""
        store = self._node.machines[group_id].data.store

        def check_corrupt() -> None:
            is_replaced = self._node.machines[group_id].data.store is not store
            if is_replaced or shard not in store.corrupt or store.is_repairing:
                raise CallerError(Status.PARTITION_NOT_READY, f"shard {shard} is being repaired or dropped")

        async def write() -> None:
            await self._flush(store.spill([shard]))

        async with self._status(group_id).lock:
            check_corrupt()
            if not await self._try_flush(group_id, write()):
                raise CallerError(Status.WRITE_PROCESS_REJECT, DISK_FULL_MESSAGE)
            check_corrupt()

    async def _wait_for_stored_members(self, group_id: int, members_index: int) -> None:
        """Wait until the log has stored a group's members as of `members_index`.

        A restart takes the members from the log, and does not apply the entries up to the checkpoint again.
        """
        group = self._node.driver.groups.get(group_id)
        if members_index > (0 if group is None else group.log.configured):
            await submit_and_wait(self._node.log)

    async def _flush(self, jobs: list[AnyFlushJob] | list[SpillJob]) -> None:
        """Run flush jobs. Small ones run concurrently, because they mostly wait for the disk to sync.

        Empties `jobs`, so that each job's memtables are freed as soon as the job is done.
        """
        waiting = deque[AnyFlushJob | SpillJob](jobs)
        jobs.clear()
        try:
            await self.undo_copies.save()
            while waiting:
                batch = [waiting.popleft()]
                while waiting and len(batch) < SMALL_FLUSHES and _is_small(batch[-1]) and _is_small(waiting[0]):
                    batch.append(waiting.popleft())
                await gather_all(map(self._run_job, batch))
        finally:
            for job in waiting:
                job.abort()

    async def _run_job(self, job: AnyFlushJob | SpillJob) -> None:
        began_ms, size = self._node.world.clock.monotonic_ms(), job.bytes
        self._flushing += 1
        try:
            await self.disk_work.run(job.run)
        finally:
            self._flushing -= 1
            job.finish()
        self.flushes.add(self._node.world.clock.monotonic_ms() - began_ms)
        self.flushed_bytes += size

    async def _flush_databases(self, group_id: int, database_ids: frozenset[int]) -> bool:
        return await self.flush_matching(group_id, lambda shard: shard.database_id in database_ids)

    async def flush_matching(self, group_id: int, matches: Callable[[ShardId], bool]) -> bool:
        """Flush the matching shards of a group, without a checkpoint. Return False if the disk is full."""

        async def seal_and_flush() -> None:  # together, because a job that never runs blocks its memtable's flush
            store = self._node.machines[group_id].data.store
            await self._flush(store.seal(filter(matches, store.unpacked_shards())))

        async with self._status(group_id).lock:
            return group_id not in self._node.machines or await self._try_flush(group_id, seal_and_flush())

    async def flush_shards(self, group_id: int, shards: Sequence[ShardId]) -> bool:
        """Flush shards into their own files, without a checkpoint. Return False if the disk is full.

        Returns immediately if the shards are already flushed.
        """
        store = self._node.machines[group_id].data.store
        existing = filter(store.has_shard, shards)
        if all(store.oldest_unflushed(shard) is None and not store.uses_shared_files(shard) for shard in existing):
            return True
        async with self._status(group_id).lock:
            return await self._flush_existing(group_id, shards)

    async def fence_shards(
        self, group_id: int, shards: Sequence[ShardId], fence: Callable[[], Awaitable[None]]
    ) -> bool:
        """Flush shards, run `fence`, then flush the writes made in between. Return False if the disk is full.

        The group's lock is held throughout: clients wait from the fence on, so no other flush may cause a delay.
        """
        async with self._status(group_id).lock:
            if not await self._flush_existing(group_id, shards):
                return False
            await fence()
            return await self._flush_existing(group_id, shards)

    async def _flush_existing(self, group_id: int, shards: Sequence[ShardId]) -> bool:
        store = self._node.machines[group_id].data.store
        existing = sorted(filter(store.has_shard, set(shards)))
        return await self._try_flush(group_id, self._flush_to_own_files(store, existing))

    async def _flush_to_own_files(self, store: Store, shards: Sequence[ShardId]) -> None:
        """Flush shards and move their data out of shared files, so that each can be copied by itself."""
        await self._flush(store.seal(shards))
        for shard in shards:
            while store.is_readable(shard) and (job := store.separate(shard)) is not None:
                try:
                    await self.undo_copies.save()
                    await self._node.world.workers.run(job.run)
                except SystemFault as error:
                    if not await is_damaged_input(self._node, store, shard, error):
                        raise
                    logger.warning("shard %s cannot be copied until it is repaired: %s", shard, error)
                finally:
                    job.finish()

    async def flush_and_pin(self, group_id: int, shard: ShardId) -> PinnedShard:
        """Flush a shard and pin its files, which then contain everything applied before this call.

        Raises CorruptData if the shard is corrupt or no longer exists.
        """
        async with self._status(group_id).lock:
            machine = self._node.machines.get(group_id)
            if machine is None:
                raise CorruptData(f"this node no longer has a replica of group {group_id}")
            store = machine.data.store
            if store.has_shard(shard):
                await self._flush_to_own_files(store, [shard])
            if not store.has_shard(shard):
                raise CorruptData(f"shard {shard} has been dropped")
            if store.uses_shared_files(shard):
                raise CallerError(Status.PARTITION_NOT_READY, f"shard {shard} is being compacted, try again")
            return store.pin_files(shard)

    async def pin_checkpoint(
        self, group_id: int, fresh: bool = False, member: int = 0
    ) -> tuple[RaftSnapshot, GroupCopy]:
        """Return a group's latest checkpoint, or a new one if `fresh`, with its files pinned until released.

        `member` is the replica that will receive it, if any: the checkpoint must be new enough to list it as a member.

        Raises CallerError if this node cannot provide one, CorruptData if files are corrupt, and SystemFault.
        """
        # The lock keeps another checkpoint from replacing this one before it is read and its files are pinned.
        async with self._status(group_id).lock:
            machine, group = self._node.machines.get(group_id), self._node.driver.groups.get(group_id)
            if machine is None or group is None:
                raise CallerError(Status.NO_LEADER, f"this node has no replica of group {group_id}")

            # A receiver must know the members at the checkpoint's index, and the log must still have all later entries.
            checkpointed = machine.checkpointed
            applied = machine.data.applied
            is_stale = (
                checkpointed is None
                or checkpointed[0] != machine.data.published
                or checkpointed[0] < group.log.first_index() - 1
            )
            is_stale |= checkpointed is not None and member != 0 and not _is_member(checkpointed[1], member)
            if (is_stale or fresh) and not await self._try_flush(group_id, self._checkpoint(machine)):
                raise CallerError(Status.WRITE_PROCESS_REJECT, DISK_FULL_MESSAGE)

            # A corrupt shard or a repair can hold back a checkpoint without an error. The copy would then lack writes.
            for reason in list(machine.data.store.corrupt.values()):
                raise CorruptData(reason)
            if fresh and machine.data.published < applied:
                raise CallerError(
                    Status.WRITE_PROCESS_REJECT, f"this node's replica of group {group_id} is being repaired, try again"
                )
            data, checkpointed = machine.data, machine.checkpointed
            if checkpointed is None:
                raise CallerError(
                    Status.NO_LEADER, f"group {group_id} has no checkpoint after a repair or a snapshot yet, try again"
                )

            # The members come from memory and the state from disk, so both must be of the same index.
            stored = await self._read_checkpoint(data)
            check(
                stored[0] == checkpointed[0],
                "group %d: checkpoint is %d, but %d was published",
                group_id,
                stored[0],
                checkpointed[0],
            )
            copy = await _pin_copy(data.store, stored)
        return RaftSnapshot(copy.index, copy.term, checkpointed[1]), copy

    async def _read_checkpoint(self, data: DataGroup) -> tuple[int, int, list[tuple[str, bytes]]]:
        """Read a replica's checkpoint for a copy. If it is damaged, have it written again from memory."""
        try:
            return await self._node.world.workers.run(data.read_checkpoint)
        except SystemFault as error:
            if is_file_damage(error):
                logger.warning("group %d: replacing its damaged checkpoint: %s", data.number, error)
                data.request_full_checkpoint()
            raise CallerError(Status.PARTITION_NOT_READY, f"node {self._node.id}: {error}") from None

    async def _remove_replaced(self) -> None:
        """Delete replicas that a snapshot has replaced, once their files are no longer in use."""
        for group_id, machine in list(self._node.machines.items()):
            for data in list(machine.replaced):
                is_used = data.store.is_repairing or not data.store.idle  # a repair would create its directory again
                if group_id not in self._node.machines or is_used or self._status(group_id).lock.locked():
                    continue
                async with self._status(group_id).lock:
                    machine.replaced.remove(data)
                    data.close()
                    await self._node.world.workers.run(self._node.world.files.remove_tree, data.directory)

    async def snapshot_schema(self, deadline: Deadline) -> None:
        """Checkpoint all groups of this node, including meta, so that a restart reads the schema from there."""
        self._meta.checkpoint_requested = True
        await self._handle_flush(FlushRequest(None), deadline)

    # --- the log ------------------------------------------------------------------------------------------------------

    def _compact_log(self, group: RaftGroup) -> None:
        """Drop the entries from the log that the checkpoint covers and no member needs."""
        status = self._status(group.id)
        published = self._node.machines[group.id].data.published
        if group.leads:
            status.low_water, status.reachable_low_water = self._low_water(group)
        group.log.evict_through(min(status.low_water, group.applied))
        usage = self._log_usage.get(group.replica, 0.0)
        step = 1
        if usage > LOG_USAGE_MAX:
            index = published
        elif self._node.machines[group.id].data.store.corrupt:
            # This replica can send no snapshot, and a salvage loses less if it finds old entries.
            index = min(published, status.low_water) if usage > 1 else 0
        elif usage > 1:
            index = min(published, status.reachable_low_water)
        elif self._blocks_shrinking(group.id):
            index = min(published, status.low_water)
        else:
            index, step = min(published, status.low_water) - KEPT_ENTRIES, COMPACT_STEP
        if index < status.compacted + step or index < group.log.first_index():
            return
        status.compacted = index
        self._node.log.submit([CompactRecord(group.replica, index, group.log.term(index))], lambda: None)

    def _low_water(self, group: RaftGroup) -> tuple[int, int]:
        """Return the highest log index that all members have, and the highest that all reachable members have."""
        status, now = self._status(group.id), self._node.world.clock.monotonic_ms()
        if status.term != group.raw.term:
            status.term, status.last_contact_ms = group.raw.term, {}
        matches, reachable = [], []
        for member, progress in group.raw.status().progress.items():
            if progress.active or member == group.replica:
                status.last_contact_ms[member] = now
            matches.append(progress.match)
            if now - status.last_contact_ms.setdefault(member, now) <= UNREACHABLE_MS:
                reachable.append(progress.match)
        return min(matches, default=0), min(reachable, default=0)

    def low_water_for(self, node: int) -> LowWaterMarks:
        """Return the low-water marks of the groups that this node leads and `node` is a member of."""
        led = [group for group in self._node.driver.groups.values() if group.leads]
        return {str(group.id): self._low_water(group) for group in led if node in group.nodes.values()}

    def apply_low_water(self, marks: LowWaterMarks) -> None:
        """Apply the low-water marks that a leader has announced."""
        for group_id, (low, reachable) in marks.items():
            status = self._status(int(group_id))
            status.low_water = max(status.low_water, int(low))
            status.reachable_low_water = max(status.reachable_low_water, int(reachable))

    # --- FLUSH --------------------------------------------------------------------------------------------------------

    async def _handle_flush(self, request: FlushRequest, deadline: Deadline) -> None:
        """Queue a FLUSH request and wait for its completion.

        The job executes it, because a flush must outlive its caller and a disk error must stop the node.
        """
        database_ids = request.database_ids
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._requests.append((None if database_ids is None else frozenset(database_ids), waiter))
        self._requested.set()
        try:
            async with deadline.timeout():
                await waiter
        except TimeoutError:
            raise CallerError(Status.TIME_OUT, "the flush is still in progress and will complete") from None

    async def catch_up(self) -> None:
        """Apply the acknowledged writes that a follower has deferred or not yet seen committed."""
        await asyncio.gather(*map(self._catch_up, self._node.machines))

    async def _catch_up(self, group_id: int) -> None:
        try:
            await wait_until_current(self._node.driver, [group_id], self._node.patient_deadline(CATCH_UP_MS_MAX))
        except CallerError as error:  # a group without a quorum must not keep a node from flushing
            logger.info("group %d is flushed only up to this replica's applied index: %s", group_id, error.message)


async def _pin_copy(store: Store, checkpoint: tuple[int, int, list[tuple[str, bytes]]]) -> GroupCopy:
    copy = GroupCopy(*checkpoint)
    turn = TurnBudget(PINNED_PER_TURN)
    try:
        for section in copy.pin(store):
            await turn.spend(1 + section.unpacked_count)
    except BaseException:
        copy.release()
        raise
    return copy


def _is_member(members: ConfState, replica: int) -> bool:
    return replica in members.voters or replica in members.learners or replica in members.voters_outgoing
