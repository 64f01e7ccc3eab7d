"""Frees the space of expired points through log entries that each leader proposes.

`EXPIRE` covers points older than every TTL in their database, `EXPIRE_PATHS` the devices with one shorter TTL.

Reads hide such points from the moment they expire (`visible_from`). Either entry covers points before the
median of the members' clocks minus the current TTL, so that one clock that runs ahead cannot delete points that are
still valid. If the TTL is raised while such an entry is in flight, the new TTL applies to the points that the entry
has left, and to all points written after the change was acknowledged.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from iotdb_cluster.cluster.maintenance.checkpoints import Checkpointer
from iotdb_cluster.cluster.maintenance.path_expiry import PathExpiry
from iotdb_cluster.cluster.multiraft import Group
from iotdb_cluster.cluster.replicas import SETTLE_MS, Gossip, NodeContext
from iotdb_cluster.common.errors import CallerError, CorruptData, OutcomeUnknown
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.entries import Expire, ExpirePaths, Header, encode
from iotdb_cluster.meta import StorageGroup, TtlRules
from iotdb_cluster.storage import UnitId

logger = logging.getLogger(__name__)

EXPIRY_MS = 5_000  # interval between rounds
PROPOSAL_MS = 5_000
UNFLUSHED_MS_MIN = 20_000  # minimum wait before a shard is flushed because its rows have expired
ENTRIES_MAX = 100  # entries proposed per group and round
READ_TTL_MS = SETTLE_MS / 2  # longest time from reading the TTLs to proposing entries based on them


class Expiry:
    """Proposes the expiry of points in the groups that this node leads."""

    def __init__(self, node: NodeContext, gossip: Gossip, checkpointer: Checkpointer) -> None:
        self._checkpointer = checkpointer
        # By group: when each shard was first seen with possibly expired rows in memory. The key includes the log index
        # of the shard's oldest unflushed write.
        self._unflushed: dict[int, dict[tuple[UnitId, int], float]] = {}
        self._node = node
        self._gossip = gossip
        self._by_path: dict[int, dict[int, PathExpiry]] = {}  # by group that this node leads, and database id

    async def run(self) -> None:
        """Periodically propose the deletion of expired points, until cancelled."""
        while True:
            await asyncio.sleep(EXPIRY_MS / 1000)
            led = [group for group in self._node.driver.groups.values() if group.id and group.leads]
            self._by_path = {group.id: self._by_path.get(group.id, {}) for group in led}
            self._unflushed = {group.id: self._unflushed.get(group.id, {}) for group in led}
            for group in led:
                try:
                    await self._flush_expired(group)
                    await self._refresh(group)
                    if group.leads and self._due(group):
                        await self._expire(group)
                except CallerError as error:
                    logger.debug("group %d: expiry failed, will retry: %s", group.id, error)
                except CorruptData as error:  # the shard is marked, and skipped until it is repaired
                    logger.error("group %d: cannot look for expired points in a corrupt file: %s", group.id, error)

    def _units(self, group: Group) -> dict[int, list[UnitId]]:
        units: dict[int, list[UnitId]] = {}
        for number, partition in self._node.machines[group.id].data.units():
            units.setdefault(number, []).append(UnitId(number, partition))
        return units

    async def _flush_expired(self, group: Group) -> None:
        """Flush rows that have outlived their TTL in memory: only files are searched for expired points."""
        node, state, clock = self._node, self._node.meta.state, self._gossip.median_clock_ms(group.nodes.values())
        ttls = {
            database.id: ttl
            for database in state.storage_groups(hidden=True)
            if state.ttl_rules or database.ttl_ms is not None
            if (ttl := state.ttl_rules.longest(database.path, state.ttl_in_force(database.ttl_ms))) is not None
        }
        earlier, waiting, due = self._unflushed[group.id], dict[tuple[UnitId, int], float](), set[UnitId]()
        self._unflushed[group.id] = waiting
        if clock is None or not ttls:
            return
        data, now_ms = node.machines[group.id].data, node.world.clock.monotonic_ms()
        oldest = {number: node.valid_from(clock, ttl) // node.partition_interval for number, ttl in ttls.items()}
        for number, key in data.units():
            if number not in ttls or key_partition(key) > oldest[number]:
                continue
            if (index := data.store.oldest_unflushed(unit := UnitId(number, key))) is not None:
                since_ms = waiting[unit, index] = earlier.get((unit, index), now_ms)
                if now_ms - since_ms >= max(
                    UNFLUSHED_MS_MIN, 0 if key_partition(key) < oldest[number] else ttls[number]
                ):
                    due.add(unit)
        if due:
            await self._checkpointer.flush_matching(group.id, due.__contains__)

    async def _refresh(self, group: Group) -> None:
        """Update the estimates of reclaimable space for TTLs that cover only some devices."""
        state, clock = self._node.meta.state, self._gossip.median_clock_ms(group.nodes.values())
        if not state.ttl_rules or clock is None:
            self._by_path[group.id] = {}
            return
        rules, known, current = TtlRules.load(state.ttl_rules), self._by_path[group.id], {}
        for number, units in self._units(group).items():
            database = state.storage_group(number)
            if database is None or not group.leads:
                continue
            ttl, paths = state.ttl_in_force(database.ttl_ms), known.get(number)
            if paths is None or not paths.follows(ttl, rules):
                paths = await self._node.world.workers.run(PathExpiry, database.path, ttl, rules)
            current[number] = paths
            if group.leads:  # the replica may have been closed or replaced meanwhile
                store = self._node.machines[group.id].data.store
                await paths.refresh(self._node.world.workers, store, units, partial(self._node.valid_from, clock))
        self._by_path[group.id] = current

    def _due(self, group: Group) -> list[tuple[StorageGroup, Expire | ExpirePaths]]:
        """Return the entries that would free space under the current TTLs, each with its database."""
        state, clock = self._node.meta.state, self._gossip.median_clock_ms(group.nodes.values())
        databases = [one for one in state.storage_groups(hidden=True) if state.ttl_rules or one.ttl_ms is not None]
        if clock is None or state.restoring or not databases:
            return []
        store, all_units = self._node.machines[group.id].data.store, self._units(group)
        valid_from = partial(self._node.valid_from, clock)
        due: list[tuple[StorageGroup, Expire | ExpirePaths]] = []
        for database in databases:
            units, ttl = all_units.get(database.id, []), state.ttl_in_force(database.ttl_ms)
            longest = state.ttl_rules.longest(database.path, ttl)
            if longest is not None:
                before = valid_from(longest)
                if any(store.expiry_pays(unit, before) for unit in units):
                    due.append((database, Expire(before)))
            paths = self._by_path[group.id].get(database.id)
            if paths is not None and paths.follows(ttl, state.ttl_rules):
                due += [(database, entry) for entry in paths.due(store, units, valid_from)]
        return due[:ENTRIES_MAX]

    async def _expire(self, group: Group) -> None:
        """Read the current TTLs after a barrier, and immediately append expiry entries to the local log.

        The entries are neither forwarded nor retried: if the TTL were changed or unset in the meantime, a late entry
        would delete points that were written under the new TTL. A statement that changes a TTL waits for this node for
        longer than `READ_TTL_MS`, so that no entry with the former TTL follows its acknowledgement.
        """
        began_ms = self._node.world.clock.monotonic_ms()
        await self._node.meta.barrier(self._node.deadline(READ_TTL_MS))
        if self._node.world.clock.monotonic_ms() - began_ms > READ_TTL_MS or not group.leads_applied:
            return
        due = self._due(group)
        requests = [self._node.requests.take() for _ in due]
        try:
            heads = [Header(request, expired.id) for request, (expired, _) in zip(requests, due, strict=True)]
            entries = [encode(head, body) for head, (_, body) in zip(heads, due, strict=True)]
            futures = self._node.driver.propose(group, entries) if entries else []
            if futures:
                await asyncio.wait(futures, timeout=PROPOSAL_MS / 1000)
            for (expired, body), future in zip(due, futures, strict=True):
                if not future.done():
                    raise OutcomeUnknown("the entries are not committed yet")
                outcome = future.result()
                if outcome.error is not None:
                    raise outcome.error
                logger.info("group %d: deleted expired points of %s before %d", group.id, expired.path, body.before)
        finally:
            for request in requests:
                self._node.requests.finish(request)
