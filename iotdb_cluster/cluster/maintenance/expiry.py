"""Frees the space of expired points through log entries that each leader proposes.

`EXPIRE` covers points older than every TTL in their database, `EXPIRE_PATHS` the devices with one shorter TTL.

Reads hide such points from the moment they expire (`visible_from`). Either entry covers points before the median of
the members' clocks minus the TTL. It ignores clock steps and TTL changes that are in their grace period. If the TTL is
raised while such an entry is in flight, the new TTL applies to the points that the entry has left, and to all points
written after the change was acknowledged.

The estimates of `PathExpiry` decide only when an entry is proposed. What it deletes depends only on the TTL rules.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.maintenance.freezing import unrecorded_expiry
from iotdb_cluster.cluster.maintenance.undo_holds import UndoHolds
from iotdb_cluster.cluster.maintenance.unsent_rows import UnsentRows
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import SETTLE_MS, Gossip, Health, NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.link_messages import EXPIRY_DELAYS, ExpiryDelay
from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.errors import CallerError, CorruptData, OutcomeUnknown
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.entries import EntryHeader, Expire, ExpirePaths, encode
from iotdb_cluster.meta import DatabaseRecord, TtlRules
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.runtime.job_activity import note_failure, note_progress
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.world import Workers
from iotdb_cluster.storage import FileInfo, ShardId, ShardReader, Store, expired_up_to

logger = logging.getLogger(__name__)

EXPIRY_MS = 5_000  # interval between rounds
PROPOSAL_MS = 5_000
UNFLUSHED_MS_MIN = 20_000  # minimum wait before a shard is flushed because its rows have expired
# Shards outlive a TTL that covers only some devices. Fruitless searches visit this many per round on average.
PATH_SHARDS_PER_ROUND = 50
ENTRIES_MAX = 100  # entries proposed per group and round
READ_TTL_MS = SETTLE_MS / 2  # longest time from reading the TTLs to proposing entries based on them, ...
READ_TTL_ROUND_TRIPS = 2  # ... plus this many of a majority's round trips; `MetaAccess.settle` allows for more
# A file is rewritten when newly expired points make up FILE_SHARE_MIN of all its points, or TTL_SHARE_MIN of its points
# under one TTL. The latter bounds the number of rewrites for a TTL with few devices.
FILE_SHARE_MIN = 0.5
TTL_SHARE_MIN = 0.75


class _Extent(NamedTuple):
    """The time range of a file's rows under one TTL, and their share of all its rows."""

    first: int
    last: int
    share: float


@dataclass(slots=True)
class PathExpiry:
    """Estimates the space that per-path TTLs would free in one database of one group."""

    policy: TtlPolicy
    _rules: TtlRules = field(init=False)
    _patterns: Mapping[int, str] = field(init=False)
    _extents: dict[str, dict[int, _Extent]] = field(default_factory=dict)  # by file path and TTL; current files only
    pause_ms: range = range(0)  # the erasure times at which no search is due; a clock step leaves it

    def __post_init__(self) -> None:
        self._rules = TtlRules.load(self.policy.rules.items())
        patterns = self._rules.patterns(self.policy.database, self.policy.ttl_ms)
        longest = self.policy.longest  # handled by an `Expire` entry
        self._patterns = {ttl: pattern for ttl, pattern in patterns.items() if ttl != longest}

    async def refresh(
        self, workers: Workers, store: Store, shards: Sequence[ShardId], valid_from: Callable[[int], int]
    ) -> None:
        """Read the indexes of new files that are old enough to hold expired points. Raises SystemFault."""
        if not self._patterns:
            return
        newest, paths = valid_from(min(self._patterns)), set()
        for shard in shards:
            if not store.is_readable(shard):
                continue
            old = {info.path for info in store.files_of(shard) if info.first_time < newest}
            paths |= old
            if unmeasured := old.difference(self._extents):
                with store.reader(shard) as reader:
                    self._extents.update(await workers.run(self._measure, reader, sorted(unmeasured)))
                note_progress()
        self._extents = {path: self._extents[path] for path in paths}

    def _measure(self, reader: ShardReader, paths: Sequence[str]) -> dict[str, dict[int, _Extent]]:
        measured = {}
        for path in paths:
            spans = reader.device_spans(path)
            total = sum(rows for *_, rows in spans)
            extents = measured[path] = dict[int, _Extent]()
            for device, first, last, rows in spans:
                ttl = self._rules.of(device, self.policy.database, self.policy.ttl_ms)
                if ttl is not None and ttl in self._patterns:
                    extent = extents.get(ttl, _Extent(first, last, 0.0))
                    extents[ttl] = _Extent(
                        min(first, extent.first), max(last, extent.last), extent.share + rows / total
                    )
        return measured

    def due_entries(
        self, store: Store, shards: Sequence[ShardId], valid_from: Callable[[int], int]
    ) -> dict[int, ExpirePaths]:
        """Return the entries that would free space, by TTL. `valid_from(ttl)` is the oldest timestamp to keep."""
        shard_keys: dict[int, set[int]] = {}
        for shard in shards if self._extents else ():
            for info in store.files_of(shard):
                for ttl, extent in self._extents.get(info.path, {}).items():
                    hidden = expired_up_to(info, store.tombstones_of(shard), self._patterns[ttl])
                    if _is_worth_rewriting(info, extent, valid_from(ttl) - 1, hidden):
                        shard_keys.setdefault(ttl, set()).add(shard.shard_key)
        return {
            ttl: ExpirePaths(self._patterns[ttl], valid_from(ttl), tuple(sorted(due)))
            for ttl, due in sorted(shard_keys.items())
        }


def _is_worth_rewriting(info: FileInfo, extent: _Extent, expired: int, hidden: int | None) -> bool:
    """Return whether enough points have expired to justify rewriting a file.

    Points up to the timestamp `expired` have expired, and those up to `hidden` are already deleted.
    """
    first, last = max(extent.first, info.first_time), min(extent.last, info.last_time)  # a part of a shared file
    if first > last:
        return False
    start = first if hidden is None else max(first, hidden + 1)
    if start > min(last, expired):
        return False
    gain = (expired - start + 1) / (last - first + 1)
    return expired >= last or gain >= TTL_SHARE_MIN or gain * extent.share >= FILE_SHARE_MIN


class Expiry:
    """Proposes the expiry of points in the groups that this node leads."""

    def __init__(self, node: NodeContext, gossip: Gossip, health: Health, checkpointer: Checkpointer) -> None:
        self._health = health
        self._checkpointer = checkpointer
        # By group: when each shard was first seen with possibly expired rows in memory. The key includes the log index
        # of the shard's oldest unflushed write.
        self._unflushed: dict[int, dict[tuple[ShardId, int], float]] = {}
        self._node = node
        self._gossip = gossip
        self._holds = UndoHolds(node)
        self._by_path: dict[int, dict[int, PathExpiry]] = {}  # by group that this node leads, and database id
        self._activity = node.runner.add(MaintenanceJob("expiry", self._run_round, EXPIRY_MS, share=0.5))
        node.calls.serve(EXPIRY_DELAYS, self._serve_delays)

    def delays(self) -> list[ExpiryDelay]:
        """Return the tables whose expired rows are kept for a link in the groups that this node leads."""
        node = self._node
        groups = [group for group in node.driver.groups.values() if group.id in node.machines and group.leads]
        return [delay for group in groups for delay in self._unsent_rows(group, node.clock.wall_ms()).delays()]

    async def _serve_delays(self, _: None, __: Deadline) -> list[ExpiryDelay]:
        return self.delays()

    async def _run_round(self) -> None:
        """Propose the deletion of expired points."""
        led = [group for group in self._node.driver.groups.values() if group.id and group.leads]
        self._by_path = {group.id: self._by_path.get(group.id, {}) for group in led}
        self._unflushed = {group.id: self._unflushed.get(group.id, {}) for group in led}
        for group in led:
            # A corrupt shard is marked, and skipped until it is repaired.
            with self._activity.attempt(f"group {group.id}", CallerError, CorruptData):
                await self._expire_if_due(group)

    async def _expire_if_due(self, group: RaftGroup) -> None:
        await self._flush_expired(group)
        await self._refresh_estimates(group)
        if not group.leads:
            return

        clock_ms = self._erasure_time_ms(group)
        if clock_ms is None:
            if self._policies(self._node.clock.wall_ms()):
                note_failure("a majority of the nodes has not confirmed the time")
        elif due := self._due_entries(group, clock_ms):
            await self._unsent_rows(group, clock_ms).record_gaps(due)
            await self._record_erasure({database.id for database, _ in due}, clock_ms)
            await self._expire(group, clock_ms)

    def _erasure_time_ms(self, group: RaftGroup) -> int | None:
        """Return the time by which points must have expired to be erased, or None if it is not known."""
        node, state = self._node, self._node.meta.state
        clock_ms = self._gossip.median_clock_ms(group.nodes.values())
        if clock_ms is None or not node.clock.confirmed.is_set():
            return None
        clock_ms = min(clock_ms, node.clock.wall_ms())  # the group's members may be a minority of the cluster
        if not (node.settings.ttl_grace_ms and state.features.expiry_grace):
            return clock_ms
        return None if state.grace.trusted_ms is None else node.clock.without_steps(state.grace, clock_ms)

    def _policies(self, clock_ms: int) -> dict[int, TtlPolicy]:
        """Return the erasure policies of the databases that have one, by id."""
        state = self._node.meta.state
        return {
            database.id: policy
            for database in state.databases(hidden=True)
            if state.ttl_rules or database.ttl_ms is not None
            if (policy := self._holds.policy(database, clock_ms)).shortest is not None
        }

    def _expiring_shards(self, group: RaftGroup, database_id: int, clock_ms: int, ttl_ms: int | None) -> list[ShardId]:
        """Return the shards of a database that are old enough to have expired points under a TTL."""
        node = self._node
        data = node.machines[group.id].data
        partition = node.valid_from(clock_ms, ttl_ms) // node.partition_interval
        return [shard for shard in data.store.shards_up_to(database_id, partition) if shard in data.shards()]

    async def _flush_expired(self, group: RaftGroup) -> None:
        """Flush rows that have outlived their TTL in memory: only files are searched for expired points."""
        node, clock_ms = self._node, self._erasure_time_ms(group)
        policies = {} if clock_ms is None else self._policies(clock_ms)
        ttls = {key: ttl for key, policy in policies.items() if (ttl := policy.longest) is not None}
        earlier, waiting, due = self._unflushed[group.id], dict[tuple[ShardId, int], float](), set[ShardId]()
        self._unflushed[group.id] = waiting
        if clock_ms is None or not ttls:
            return
        data, now_ms = node.machines[group.id].data, node.world.clock.monotonic_ms()
        for database_id, ttl in ttls.items():
            oldest = node.valid_from(clock_ms, ttl) // node.partition_interval
            for shard in self._expiring_shards(group, database_id, clock_ms, ttl):
                if (index := data.store.oldest_unflushed(shard)) is not None:
                    since_ms = waiting[shard, index] = earlier.get((shard, index), now_ms)
                    if now_ms - since_ms >= max(
                        UNFLUSHED_MS_MIN, 0 if key_partition(shard.shard_key) < oldest else ttl
                    ):
                        due.add(shard)
        if due:
            await self._checkpointer.flush_matching(group.id, due.__contains__)

    async def _refresh_estimates(self, group: RaftGroup) -> None:
        """Update the estimates of reclaimable space for TTLs that cover only some devices."""
        clock_ms = self._erasure_time_ms(group)
        policies = {} if clock_ms is None else self._policies(clock_ms)
        policies = {key: policy for key, policy in policies.items() if policy.rules}
        if not policies or clock_ms is None:
            self._by_path[group.id] = {}
            return
        previous, current = self._by_path[group.id], {}
        for database_id, policy in policies.items():
            path_expiry = previous.get(database_id)
            if path_expiry is not None and path_expiry.policy == policy:
                if clock_ms in path_expiry.pause_ms:
                    current[database_id] = path_expiry
                    continue
                path_expiry.pause_ms = range(0)
            if not group.leads or not (shards := self._expiring_shards(group, database_id, clock_ms, policy.shortest)):
                continue
            if path_expiry is None or path_expiry.policy != policy:
                path_expiry = await self._node.world.workers.run(PathExpiry, policy)
            current[database_id] = path_expiry
            if group.leads:  # the replica may have been closed or replaced meanwhile
                store = self._node.machines[group.id].data.store
                await path_expiry.refresh(
                    self._node.world.workers, store, shards, partial(self._node.valid_from, clock_ms)
                )
        self._by_path[group.id] = current

    def _due_entries(self, group: RaftGroup, clock_ms: int) -> list[tuple[DatabaseRecord, Expire | ExpirePaths]]:
        """Return the entries that would free space, each with its database."""
        state, policies = self._node.meta.state, self._policies(clock_ms)
        if state.restoring or not policies:
            return []
        unsent = self._unsent_rows(group, clock_ms)
        due: list[tuple[DatabaseRecord, Expire | ExpirePaths]] = []
        for database in filter(None, map(state.database, policies)):
            entries = self._database_entries(group, database.id, policies[database.id], clock_ms, unsent)
            due += [(database, entry) for entry in entries]
        return due[:ENTRIES_MAX]

    def _database_entries(
        self, group: RaftGroup, database_id: int, policy: TtlPolicy, clock_ms: int, unsent: UnsentRows
    ) -> Iterator[Expire | ExpirePaths]:
        store = self._node.machines[group.id].data.store
        valid_from = partial(self._node.valid_from, clock_ms)
        capped = Memo[int, int](lambda ttl: unsent.cap(database_id, valid_from(ttl)))
        longest = policy.longest
        if longest is not None:
            shards = self._expiring_shards(group, database_id, clock_ms, longest)
            if any(store.is_expiry_worthwhile(shard, capped[longest]) for shard in shards):
                yield Expire(capped[longest], unsent.spared(database_id, valid_from(longest)))
        path_expiry = self._by_path[group.id].get(database_id)
        if path_expiry is not None and path_expiry.policy == policy and not path_expiry.pause_ms:
            shards = self._expiring_shards(group, database_id, clock_ms, policy.shortest)
            due = path_expiry.due_entries(store, shards, capped.__getitem__)
            if not due:
                path_expiry.pause_ms = range(clock_ms, clock_ms + EXPIRY_MS * len(shards) // PATH_SHARDS_PER_ROUND)
            for ttl, entry in due.items():
                yield replace(entry, spared=unsent.spared(database_id, valid_from(ttl)))

    def _unsent_rows(self, group: RaftGroup, clock_ms: int) -> UnsentRows:
        return UnsentRows(self._node, group, clock_ms, self._gossip.free_bytes)

    async def _record_erasure(self, database_ids: set[int], clock_ms: int) -> None:
        """Record for these databases and their materialized views which points are about to be deleted."""
        node = self._node
        for command in list(unrecorded_expiry(node, database_ids, clock_ms, self._holds.policy)):
            await node.meta.propose(command, node.deadline(PROPOSAL_MS))

    async def _expire(self, group: RaftGroup, clock_ms: int) -> None:
        """Read the current TTLs after a barrier, and immediately append expiry entries to the local log.

        The entries are neither forwarded nor retried: if the TTL were changed or unset in the meantime, a late entry
        would delete points that were written under the new TTL. A statement that changes a TTL waits for this node for
        longer than the barrier may take, so that no entry with the former TTL follows its acknowledgement.
        """
        began_ms = self._node.world.clock.monotonic_ms()
        round_trip_ms = min(self._health.diagnosis.network_ms, self._node.calls.round_trip_ms)
        limit_ms = READ_TTL_MS + READ_TTL_ROUND_TRIPS * round_trip_ms
        await self._node.meta.barrier(self._node.deadline(limit_ms))
        if self._node.world.clock.monotonic_ms() - began_ms > limit_ms or not group.leads_applied:
            note_failure("the leader could not confirm the TTLs in time")
            return
        due = self._due_entries(group, clock_ms)
        if any(unrecorded_expiry(self._node, {database.id for database, _ in due}, clock_ms, self._holds.policy)):
            note_failure("a view or a TTL has just changed")  # the next round records that
            return
        if self._unsent_rows(group, clock_ms).unrecorded_gaps(due):
            note_failure("the rows that a link has not sent have just changed")
            return
        requests = [self._node.requests.take() for _ in due]
        try:
            headers = [EntryHeader(request, database.id) for request, (database, _) in zip(requests, due, strict=True)]
            entries = [encode(header, body) for header, (_, body) in zip(headers, due, strict=True)]
            futures = self._node.driver.propose(group, entries) if entries else []
            # gather retrieves every failure; asyncio would report those after the first as unhandled.
            if not await completes_within(asyncio.gather(*futures, return_exceptions=True), PROPOSAL_MS):
                raise OutcomeUnknown("the entries are not committed yet")
            for (database, body), future in zip(due, futures, strict=True):
                outcome = future.result()
                if outcome.error is not None:
                    raise outcome.error
                logger.info("group %d: deleted expired points of %s before %d", group.id, database.path, body.before)
        finally:
            for request in requests:
                self._node.requests.finish(request)
