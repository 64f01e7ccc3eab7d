"""Compaction on a node: one job at a time, from each data group in turn, at a limited rate.

A job runs in steps on a worker thread, with pauses that keep it below `compaction_bytes_per_s`. It never changes the
result of a query; an aborted job leaves only a file that no manifest refers to.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import MERGE, Merge
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.common.histogram import Durations
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_text
from iotdb_cluster.query.requests import MergeInfo
from iotdb_cluster.runtime.tasks import completes
from iotdb_cluster.runtime.world import disk_is_full
from iotdb_cluster.storage import AnyCompactionJob, MergeRequest, Store, UnitId

logger = logging.getLogger(__name__)

PAUSE_MS = 200  # pause after a round that ran a job
IDLE_MS = 2_000  # pause after a round that found no work
STEP_BYTES = 1 * MIB
SURVEY_PAUSE_FACTOR = 10  # surveys of deletions take at most about a tenth of the time


@dataclass(slots=True)
class _Running:
    job: AnyCompactionJob
    since_ms: int


class Compaction:
    """Merges chunk files, and removes replaced ones once no reader uses them."""

    def __init__(self, node: NodeContext, checkpoints: Checkpointer, lacks_space: Callable[[int], bool]) -> None:
        """Register the MERGE handler. `lacks_space(node)` returns whether a node is low on disk space."""
        self._lacks_space = lacks_space
        self._survey_from_ms: dict[int, float] = {}  # by group: earliest time of the next survey
        self._node = node
        self._checkpoints = checkpoints
        self._asked = asyncio.Event()
        self._request = MergeRequest.NONE
        self._asked_at_ms = 0
        self._running: _Running | None = None
        self.runs = Durations()
        self.written_bytes = 0
        node.calls.serve(MERGE, self._merge)

    async def run(self) -> None:
        """Run compaction jobs and remove obsolete files, until cancelled."""
        while True:
            busy = False
            await self._take_request()
            for number, machine in list(self._node.machines.items()):
                if self._node.machines.get(number) is machine:
                    await self._survey(number, machine.data.store)
                if self._node.machines.get(number) is not machine:
                    continue
                store = machine.data.store
                if self._lacks_space(self._node.id):  # the node may be unable to accept the log up to the drop entry
                    store.abandon(self._is_dropped)
                job = store.pick(self._node.world.clock.monotonic_ms())
                if job is not None:
                    busy = True
                    await self._carry_out(store, job)
                if store.has_garbage:  # also after drops, and after the last reader of a replaced file has closed
                    await self._checkpoints.collect(number)
            await completes(self._asked.wait(), PAUSE_MS if busy else IDLE_MS)

    def _is_dropped(self, storage_group: int) -> bool:
        state = self._node.meta.state
        return storage_group <= state.applied and state.storage_group(storage_group) is None

    async def _survey(self, number: int, store: Store) -> None:
        """Estimate on a worker how much of a store's files is deleted, if a survey is due."""
        clock = self._node.world.clock
        began_ms = clock.monotonic_ms()
        survey = store.survey() if began_ms >= self._survey_from_ms.get(number, began_ms) else None
        if survey is None:
            return
        try:
            await self._node.world.workers.run(survey.run)
        finally:
            corrupt = survey.finish()
        for unit, reason in corrupt.items():
            store.note_damage(unit, reason)
            logger.error("cannot compact corrupt shard %s: %s", unit, reason)
        self._survey_from_ms[number] = began_ms + SURVEY_PAUSE_FACTOR * (clock.monotonic_ms() - began_ms)

    async def _take_request(self) -> None:
        """Apply a MERGE statement. FULL MERGE flushes first, because compaction only covers files."""
        self._asked.clear()
        request, self._request = self._request, MergeRequest.NONE
        if not request:
            return
        if request is MergeRequest.FULL:
            await self._checkpoints.catch_up()
        for number, machine in list(self._node.machines.items()):
            if request is MergeRequest.FULL:
                await self._checkpoints.checkpoint(number)
            machine.data.store.request_merge(request)

    async def _carry_out(self, store: Store, job: AnyCompactionJob) -> None:
        """Run a compaction job step by step, within the rate limit."""
        begun_ms = self._node.world.clock.monotonic_ms()
        self._running = _Running(job, self._node.world.clock.wall_ms())
        try:
            while not await self._node.world.workers.run(job.step, STEP_BYTES):
                due_ms = begun_ms + 1000 * job.written / self._node.settings.compaction_bytes_per_s
                await asyncio.sleep(max(0.0, due_ms - self._node.world.clock.monotonic_ms()) / 1000)
        except CorruptData as error:
            if not job.is_void:
                store.note_damage(job.unit, str(error))
            logger.error("cannot compact corrupt shard %s: %s", job.unit, error)
        except SystemFault as error:
            if not disk_is_full(error):
                raise
            logger.warning("cannot compact shard %s, the disk is full: %s", job.unit, error)
            await asyncio.sleep(IDLE_MS / 1000)
        finally:
            self._running = None
            self.runs.add(self._node.world.clock.monotonic_ms() - begun_ms)
            self.written_bytes += job.written
            job.finish()

    # --- MERGE, SHOW MERGE --------------------------------------------------------------------------------------------

    async def _merge(self, asked: Merge, _: Deadline) -> None:
        """Record a MERGE request and return. The merge runs in the background, and SHOW MERGE lists it."""
        self._request = max(self._request, MergeRequest.FULL if asked.full else MergeRequest.OVERLAPPING)
        self._asked_at_ms = self._node.world.clock.wall_ms()
        self._asked.set()

    def tasks(self) -> list[MergeInfo]:
        """Return this node's running merge and the requested merges that are waiting."""
        found: list[MergeInfo] = []
        running = self._running
        if running is not None:
            job = running.job
            done = min(99, 100 * job.written // max(1, job.bytes))
            found.append(self._info(job.unit, f"{job.files}-files", running.since_ms, f"{done}%"))
        for machine in self._node.machines.values():
            waiting = [
                unit for unit in machine.data.store.merges_asked() if running is None or unit != running.job.unit
            ]
            found += [self._info(unit, "waiting", self._asked_at_ms, "0%") for unit in waiting]
        return sorted(found, key=lambda info: (info.storage_group, info.task))

    def _info(self, unit: UnitId, what: str, since_ms: int, progress: str) -> MergeInfo:
        group = self._node.meta.state.storage_group(unit.storage_group_id)
        path = f"storage group {unit.storage_group_id}" if group is None else group.path
        return MergeInfo(path, f"{path}-{key_text(unit.partition)}-{what}", since_ms, progress)
