"""Schedules the search for empty partitions and devices, in databases whose schema slot this node leads."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field

from iotdb_cluster.cluster.maintenance.cleanup_steps import NO_HASHES, STEP_TIMEOUT_MS, DatabaseCleanup, RemovalPolicy
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.messages import DELETIONS, GroupRequest, LastDeletions
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.data.cleanup_entries import contains_each
from iotdb_cluster.meta import DatabaseRecord, TtlRules
from iotdb_cluster.runtime.job_activity import note_failure
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.time_share import TimeShare
from iotdb_cluster.runtime.turns import TurnBudget

logger = logging.getLogger(__name__)

RESUME_MS = 1_000  # interval between checks for interrupted cleanups
FULL_SEARCH_MS = HOUR_MS  # failed writes can leave empty shards and devices without any deletion
DATABASES_PER_TURN = 500
SEARCHES_MAX = 3  # at a time; they overlap only if one outlasts the cleanup interval
SEARCH_SHARE = 0.1  # of the time, for a database's searches that remove nothing
LOCKED_DEVICES_MAX = 100_000  # devices that one cleanup locks
# A removal makes coordinators resolve all devices again, so a smaller share waits for the next full search.
EXPIRED_SHARE_MIN = 0.01
SERIES_GRACE_MS_MAX = DAY_MS  # a declared series may wait for its first point for its TTL, but at most this long

type _Database = tuple[int, int]  # data group and database id


@dataclass(slots=True)
class _SearchState:
    """The state of a leader's cleanup searches in one database."""

    full_search_ms: float  # when the next full search is due
    share: TimeShare
    inputs: object = None  # the deletions and settings that the last complete search has seen
    # Hashes of the devices that had points under `inputs`. They keep them until a deletion, which changes `inputs`.
    live_devices: Array = field(default_factory=NO_HASHES.copy)
    empty_devices: Array | None = None  # hashes of the tree devices that had no points
    removable_ms: float = 0.0  # when the grace period of those devices ends


class MetadataCleanup:
    """Removes empty time partitions and expired devices in the background.

    `retired_partitions` and `removed_devices` count what this node has removed since it started.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._progress: dict[_Database, _SearchState] = {}
        self._searches: dict[_Database, asyncio.Task[None]] = {}
        self.retired_partitions = self.removed_devices = 0
        self._activity = node.runner.add(
            MaintenanceJob(
                "cleanup",
                self._start_searches,
                lambda: node.settings.cleanup_interval_ms,
                SEARCH_SHARE,
                paces_itself=True,
                retried=(CallerError,),
            )
        )
        self._resumption = node.runner.add(MaintenanceJob("interrupted_cleanups", self._resume, RESUME_MS, share=1))

    def _databases(self, *, locked_only: bool = False) -> list[_Database]:
        return [
            (group.id, database)
            for group in self._node.driver.groups.values()
            if group.id and group.leads_applied
            for database, state in self._node.machines[group.id].data.schemas().items()
            if state.cleanup is not None or not locked_only
        ]

    @property
    def _is_recovering(self) -> bool:
        """Whether the cluster is recovering from data loss, so a shard directory may omit shards with points."""
        return bool(self._node.meta.state.cluster.rolled_back) or self._node.has_unreported_loss

    async def _resume(self) -> None:
        """Finish interrupted cleanups.

        This runs independently of the search for unused metadata, because writes may be waiting for a cleanup's locks.
        """
        for key in self._databases(locked_only=True):
            if (key in self._searches and not self._searches[key].done()) or self._is_recovering:
                continue
            database = self._node.meta.state.database(key[1])
            with self._resumption.attempt(f"database {key[1]}" if database is None else database.path, CallerError):
                retired = await DatabaseCleanup(self._node, *key).finish()
                self.retired_partitions += retired

    async def _start_searches(self) -> None:
        """Search the databases in which points were deleted. No search begins while a data group is unavailable."""
        node, clock = self._node, self._node.world.clock
        self._forget_ended_searches()
        first_full_ms = clock.monotonic_ms() + FULL_SEARCH_MS
        self._progress = {
            key: self._progress.get(key) or _SearchState(first_full_ms, TimeShare(clock, SEARCH_SHARE))
            for key in self._databases()
        }
        if not self._progress:
            return

        deletions = [
            await node.send_to_leader(group, DELETIONS, GroupRequest(group), node.deadline(STEP_TIMEOUT_MS))
            for group in node.meta.state.table.counts()
        ]
        turn = TurnBudget(DATABASES_PER_TURN)
        for key, progress in self._progress.items():
            await self._search_if_due(key, progress, deletions)
            await turn.spend()

    async def _search_if_due(self, key: _Database, progress: _SearchState, deletions: list[LastDeletions]) -> None:
        node, meta = self._node, self._node.meta.state
        database, now_ms = meta.database(key[1]), node.world.clock.monotonic_ms()
        if key in self._searches or database is None or database.dropping or database.staged or database.is_set_aside:
            return
        if meta.restoring or meta.moves or self._is_recovering:
            return
        positions = [(group.term, group.indexes.get(database.id)) for group in deletions]
        inputs = positions, node.erasure_policy(database).ttl_ms, node.settings.expired_device_removal
        is_full = now_ms >= progress.full_search_ms
        grace_ended = progress.empty_devices is not None and now_ms >= progress.removable_ms
        if not (inputs != progress.inputs or is_full or grace_ended):
            return
        if not progress.share.is_due:
            self._activity.postpone(database.path)
            return

        async def attempt() -> None:
            with self._activity.attempt(database.path, CallerError):
                await self._search(key, database, progress, inputs, is_full)

        search = self._searches[key] = node.tasks.start(attempt(), "cleanup")
        # A database with thousands of shards can take minutes, and must not hold up the others.
        await asyncio.wait([search], timeout=node.settings.cleanup_interval_ms / 1000)
        if len(self._searches) >= SEARCHES_MAX:
            await asyncio.wait(self._searches.values(), return_when=asyncio.FIRST_COMPLETED)
        self._forget_ended_searches()

    def _forget_ended_searches(self) -> None:
        self._searches = {key: search for key, search in self._searches.items() if not search.done()}

    async def _search(
        self, key: _Database, database: DatabaseRecord, progress: _SearchState, inputs: object, is_full: bool
    ) -> None:
        node = self._node
        now_ms = node.world.clock.monotonic_ms()
        if inputs != progress.inputs:
            progress.live_devices = NO_HASHES
        steps = DatabaseCleanup(node, *key)
        retired = await steps.finish() + await steps.retire_partitions()
        self.retired_partitions += retired
        removed = await self._remove_devices(steps, database, progress, is_full)

        progress.inputs = None if steps.is_incomplete else inputs
        if is_full:
            progress.full_search_ms = now_ms + FULL_SEARCH_MS
        if retired or removed:
            logger.info("%s: retired %d empty partitions and removed %d devices", database.path, retired, removed)
            progress.share.reset()
        else:
            progress.share.charge_if_repeated(now_ms)
            if steps.is_incomplete:
                note_failure("the shards could not be read while writes were waiting")

    async def _remove_devices(
        self, steps: DatabaseCleanup, database: DatabaseRecord, progress: _SearchState, is_full: bool
    ) -> int:
        node, is_table = self._node, is_table_path(database.path)
        mode, held = node.settings.expired_device_removal, node.erasure_policy(database)
        if mode == "none" or held.shortest is None or not (is_table or mode == "all"):
            progress.empty_devices = None
            return 0
        rules = TtlRules.load(held.rules.items())
        ttl, longest = held.ttl_ms, held.longest
        has_ttl = (lambda device: rules.of(device, database.path, ttl) is not None) if longest is None else None
        policy = RemovalPolicy(mode == "all", has_ttl)
        share_min = EXPIRED_SHARE_MIN if is_table and not is_full else 0
        count_min = max(1, share_min * steps.state.tree.device_count())
        progress.live_devices, hashes = await steps.expired_devices(policy, progress.live_devices, count_min)
        if not is_table:
            ttls = [longest] if longest is not None else [ttl, *(rule for _, rule in rules)]
            hashes = self._after_grace(progress, hashes, min(max(filter(None, ttls), default=0), SERIES_GRACE_MS_MAX))
        before = self.removed_devices
        for start in range(0, len(hashes), LOCKED_DEVICES_MAX):
            self.removed_devices += await steps.remove_devices(policy, hashes[start : start + LOCKED_DEVICES_MAX])
        return self.removed_devices - before

    def _after_grace(self, progress: _SearchState, hashes: Array, grace_ms: int) -> Array:
        """Return the hashes of the empty devices that were also empty at least `grace_ms` ago."""
        now_ms, earlier_empty = self._node.world.clock.monotonic_ms(), progress.empty_devices
        if earlier_empty is not None and now_ms < progress.removable_ms:
            return hashes[:0]
        is_due = contains_each(hashes[:0] if earlier_empty is None else earlier_empty, hashes)
        progress.empty_devices, progress.removable_ms = None if is_due.all() else hashes[~is_due], now_ms + grace_ms
        return hashes[is_due]
