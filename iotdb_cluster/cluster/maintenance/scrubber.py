"""Schedules the passes in which a node verifies all its files, and reports their results. See docs/design/damage.md."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from itertools import islice

from msgspec.structs import replace

from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.maintenance.scrub_checks import ScrubChecks
from iotdb_cluster.cluster.maintenance.scrub_progress import (
    LOG_ITEM,
    ScrubItem,
    ScrubProgress,
    load_progress,
    store_progress,
)
from iotdb_cluster.cluster.replicas import MetaMachine, NodeContext, ReplicaComparison
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.runtime.job_activity import note_progress
from iotdb_cluster.runtime.maintenance import PAUSE_MS_MAX, MaintenanceJob
from iotdb_cluster.runtime.time_share import TimeShare
from iotdb_cluster.storage import ShardId

logger = logging.getLogger(__name__)

ROUND_MS = 60_000  # between checks whether a pass is due; the first one leaves the disk to a starting node
RECHECK_MS = 600_000  # between attempts to repair what is still damaged
STORE_MS = 10_000  # a restart repeats about this much of a pass
SHARDS_PER_COMPARISON = 32
SHARE = 0.1  # of the time, for comparisons and for rechecks each; the reads of a pass have a rate limit instead
OVERDUE_INTERVALS = 2
UNREPAIRED_MAX = 1_000
FINDINGS_MAX = 20


class Scrubber:
    """Verifies and repairs all files of a node, once per `scrub_interval_ms`. `repairs` counts since its start."""

    def __init__(
        self, node: NodeContext, meta: MetaMachine, checkpointer: Checkpointer, comparison: ReplicaComparison
    ) -> None:
        self._node = node
        self._comparison = comparison
        job = MaintenanceJob("scrubbing", self._run_round, self._interval_ms, SHARE, paces_itself=True)
        self._activity = node.runner.add(job)
        self.checks = ScrubChecks(node, meta, checkpointer, self._activity, self._record_repair)
        self.progress = ScrubProgress(node.world.clock.wall_ms())
        self.repairs = 0
        self._stored: ScrubProgress | None = None
        self._store_ms = 0.0  # when the progress of a pass is next stored
        self._is_loaded = False
        self._comparison_share = TimeShare(node.world.clock, SHARE, pause_ms_max=PAUSE_MS_MAX)
        self._recheck_share = TimeShare(node.world.clock, SHARE, pause_ms_min=RECHECK_MS)

    # --- results ------------------------------------------------------------------------------------------------------

    @property
    def is_overdue(self) -> bool:
        """Whether no pass has ended for much longer than the interval."""
        interval_ms, progress = self._node.settings.scrub_interval_ms, self.progress
        age_ms = self._node.world.clock.wall_ms() - (progress.completed_ms or progress.created_ms)
        return 0 < OVERDUE_INTERVALS * interval_ms < age_ms

    def findings(self) -> Iterator[Finding]:
        """Yield findings for overdue passes, remaining damage and recent repairs."""
        progress, now_ms = self.progress, self._node.world.clock.wall_ms()
        if self.is_overdue:
            days = (now_ms - (progress.completed_ms or progress.created_ms)) / DAY_MS
            remedy = "keep the node running, and raise scrub_throughput_mb_per_sec if a pass takes too long"
            yield Finding.problem(
                f"scrubbing is overdue: its files have not all been verified for {days:.1f} days", remedy
            )
        for _, reason in progress.unrepaired[:FINDINGS_MAX]:
            yield Finding.problem(
                f"scrubbing cannot repair this: {reason}", "see docs/recovery.md, Damage found by scrubbing"
            )
        if progress.last_repair and now_ms - progress.last_repair_ms < self._node.settings.scrub_interval_ms:
            remedy = "check the disk; the damage is repaired, unless it is also reported as corrupt data"
            yield Finding.advice(f"scrubbing found damage: {progress.last_repair}", remedy)

    def _record_repair(self, reason: str) -> None:
        logger.warning("scrubbing found damage: %s", reason)
        self.repairs += 1
        self.progress = replace(self.progress, last_repair=reason, last_repair_ms=self._node.world.clock.wall_ms())

    # --- passes -------------------------------------------------------------------------------------------------------

    def _interval_ms(self) -> float:
        return min(ROUND_MS, self._node.settings.scrub_interval_ms or ROUND_MS) if self._is_loaded else 0

    async def _run_round(self) -> None:
        """Run a pass that is due, or that a restart has interrupted. The first round only loads the progress."""
        world, settings = self._node.world, self._node.settings
        if not self._is_loaded:
            self._stored = await world.workers.run(load_progress, world.files, settings.system_path)
            self.progress = self._stored or self.progress
            self._is_loaded = True
            return

        await self._recheck_if_due()
        # A beginning in the future means that the clock was wrong.
        is_due = not 0 <= world.clock.wall_ms() - self.progress.began_ms < settings.scrub_interval_ms
        if settings.scrub_interval_ms and (is_due or self.progress.last_item is not None):
            await self._run_pass()
        await self._store()

    async def _run_pass(self) -> None:
        node = self._node
        self.checks.forget_shared_files()
        if self.progress.last_item is None:
            began_ms = node.world.clock.wall_ms()
            await self._check(LOG_ITEM)
            self.progress = replace(self.progress, began_ms=began_ms, last_item=LOG_ITEM)
        for group_id in (META_GROUP, *sorted(node.machines)):
            await self._advance(ScrubItem(group_id))
            remaining = self._remaining_shards(group_id)
            while shards := list(islice(remaining, SHARDS_PER_COMPARISON)):
                if not node.settings.scrub_interval_ms:
                    return
                await self._scrub_shards(group_id, shards)
        completed_ms = max(node.world.clock.wall_ms(), self.progress.began_ms)  # the clock may have stepped back
        self.progress = replace(self.progress, completed_ms=completed_ms, last_item=None)
        logger.info("scrubbing has verified all files; %d are still damaged", len(self.progress.unrepaired))

    def _remaining_shards(self, group_id: int) -> Iterator[ShardId]:
        machine = self._node.machines.get(group_id)
        last_item = self.progress.last_item or LOG_ITEM
        if machine is None or last_item.group > group_id:
            return iter(())
        start = ShardId(last_item.database_id, last_item.shard_key + 1) if last_item.group == group_id else None
        return machine.data.store.iterate(start)

    async def _scrub_shards(self, group_id: int, shards: Sequence[ShardId]) -> None:
        began_ms = self._node.world.clock.monotonic_ms()
        await self._comparison.compare_unconfirmed(group_id, shards)
        self._comparison_share.charge(began_ms)
        await self._activity.pause(self._comparison_share.pause_ms)
        for shard in shards:
            await self._advance(ScrubItem(group_id, *shard))
            await self._recheck_if_due()

    async def _advance(self, item: ScrubItem) -> None:
        """Verify an item unless this pass is beyond it, and store the progress from time to time."""
        if item <= (self.progress.last_item or LOG_ITEM):
            return
        await self._check(item)
        self.progress = replace(self.progress, last_item=item)
        if self._node.world.clock.monotonic_ms() >= self._store_ms:
            await self._store()

    async def _check(self, item: ScrubItem) -> None:
        reason = await self.checks.check(item)
        note_progress()
        unrepaired = dict(self.progress.unrepaired)
        if reason and item not in unrepaired:
            logger.error("scrubbing cannot repair this: %s", reason)
        unrepaired.pop(item, None)
        if reason and len(unrepaired) < UNREPAIRED_MAX:
            unrepaired[item] = reason
        self.progress = replace(self.progress, unrepaired=tuple(unrepaired.items()))

    async def _recheck_if_due(self) -> None:
        """Verify the damaged items again, so that a finding ends soon after the operator has removed its cause."""
        if not self._recheck_share.is_due:
            return
        began_ms = self._node.world.clock.monotonic_ms()
        if self.progress.unrepaired:
            self.checks.forget_shared_files()
        for item, _ in self.progress.unrepaired:
            await self._check(item)
        self._recheck_share.charge(began_ms)  # much damage must leave most of the time to the pass

    async def _store(self) -> None:
        world, progress = self._node.world, self.progress
        if progress != self._stored:
            await world.workers.run(store_progress, world.files, self._node.settings.system_path, progress)
            self._stored = progress
            self._store_ms = world.clock.monotonic_ms() + STORE_MS
