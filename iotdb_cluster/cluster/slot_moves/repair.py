"""Repairs a shard with corrupt files by replacing it with a complete copy from another replica.

A replica with a corrupt shard keeps applying entries in memory, but rejects reads of the shard. If it is the leader, it
transfers leadership to an intact member. It records its applied index, has another replica flush the shard at least
that far, and fetches the manifest and files into a separate directory. Once these are durable they replace the corrupt
shard; later writes are still in memory. If no replica is intact, the shard stays corrupt until its files are put back
or it is salvaged.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial

from iotdb_cluster.cluster.maintenance import Checkpointer
from iotdb_cluster.cluster.multiraft import Channel, RaftGroup
from iotdb_cluster.cluster.replicas import (
    NO_COPY_REMEDY,
    DataMachine,
    Health,
    NodeContext,
    ReplicaComparison,
    local_replica,
    wait_until_applied,
)
from iotdb_cluster.cluster.slot_moves.file_copy import CopyServer, FileFetcher, listed_files
from iotdb_cluster.cluster.slot_moves.salvage import ShardSalvage
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import (
    CORRUPT_SHARDS,
    MIRROR_OPEN,
    FileListing,
    GroupRequest,
    ShardCopyRequest,
)
from iotdb_cluster.common.errors import CallerError, CorruptData, NoRoom, Status, SystemFault
from iotdb_cluster.common.shard_keys import key_text
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.runtime.tasks import watched
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.runtime.world import make_durable_directories
from iotdb_cluster.storage import ShardId

logger = logging.getLogger(__name__)

ROUND_MS = 300
RETRY_MS = 2_000  # interval between attempts to repair the shards of a group
OPEN_TIMEOUT_MS = 30_000
CATCH_UP_MS = 10_000  # how long the source of a copy may take to apply the requested index
REQUEST_TIMEOUT_MS = 2_000
SHARDS_PER_TURN = 100


@dataclass(eq=False, repr=False)
class ShardRepair:
    """Repairs the shards of one node, and serves copies of its intact shards to others."""

    _node: NodeContext
    _copies: CopyServer
    _fetcher: FileFetcher
    _checkpointer: Checkpointer
    _comparison: ReplicaComparison
    _health: Health

    def __post_init__(self) -> None:
        self._due_ms: dict[int, float] = {}  # by group with corrupt shards: the time of the next attempt
        self._salvage = ShardSalvage(self._node, self._copies, self._fetcher, self._checkpointer)
        self._node.calls.serve(MIRROR_OPEN, self._handle_open)
        self._node.calls.serve(CORRUPT_SHARDS, self._handle_corrupt_shards)

    async def run(self) -> None:
        """Look for corrupt shards and repair them, until cancelled."""
        while True:
            await self._node.driver.idle.pause(ROUND_MS)
            now = self._node.world.clock.monotonic_ms()
            self._due_ms = {group_id: due_ms for group_id, due_ms in self._due_ms.items() if due_ms > now}
            for group_id, machine in list(self._node.machines.items()):
                data = machine.data
                group = self._node.driver.groups.get(group_id)
                if group is None:
                    continue
                data.replay_end = min(data.replay_end, group.log.last_index())  # a leader can shorten the log
                data.drop_obsolete_corrupt_shards()
                machine.damage.retain(data.store.corrupt)
                if not data.corrupt_shards():
                    continue
                await self._node.world.workers.run(data.store.persist_corruption)
                if self._node.driver.groups.get(group_id) is not group:
                    continue
                await self._transfer_leadership(group)
                if group_id not in self._due_ms:
                    await self._repair_group(group, machine)

    # --- leadership ---------------------------------------------------------------------------------------------------

    async def _transfer_leadership(self, group: RaftGroup) -> None:
        """Transfer leadership to a reachable member without corrupt shards; writes continue until then."""
        if not group.leads or group.raw.transferee:
            return
        progress, lagging = group.raw.status().progress, _needing_snapshot(group)
        for member, node in sorted(group.nodes.items()):
            if node == self._node.id or member not in progress or not progress[member].active or node in lagging:
                continue
            try:
                corrupt = await self._node.send(
                    node, CORRUPT_SHARDS, GroupRequest(group.id), REQUEST_TIMEOUT_MS, Channel.SNAPSHOT
                )
            except CallerError:
                continue
            if not corrupt and group.leads:
                logger.warning("group %d: transferring leadership to node %d: local shards are corrupt", group.id, node)
                self._node.driver.transfer_leader(group, member)
                return

    async def _handle_corrupt_shards(self, request: GroupRequest, _: Deadline) -> list[tuple[int, int]]:
        group = local_replica(self._node.driver, request.group)
        return [
            (shard.database_id, shard.shard_key) for shard in sorted(self._node.machines[group.id].data.store.corrupt)
        ]

    # --- the corrupt replica ------------------------------------------------------------------------------------------

    async def _repair_group(self, group: RaftGroup, machine: DataMachine) -> None:
        """Make one attempt for each corrupt shard of a replica, and record which cannot be repaired."""
        node = self._node
        data, damage = machine.data, machine.damage
        others = sorted(set(group.nodes.values()) - {node.id})
        deadline = node.patient_deadline(REQUEST_TIMEOUT_MS)
        responses = await node.calls.collect_responses(others, CORRUPT_SHARDS, GroupRequest(group.id), deadline)
        corrupt_by_node = {other: set(shards) for other, shards in responses.items()}
        turn, clock = TurnBudget(SHARDS_PER_TURN), node.world.clock
        transfer_ms = clock.monotonic_ms() + RETRY_MS
        for shard, reason in sorted(data.corrupt_shards().items()):
            await turn.spend()
            if not group.closed and clock.monotonic_ms() >= transfer_ms:  # many shards can take a long time
                await self._transfer_leadership(group)
                transfer_ms = clock.monotonic_ms() + RETRY_MS
            if group.closed or machine.data is not data:
                return
            name = (
                f"the repair of shard {key_text(shard.shard_key)} of database {shard.database_id} in group {group.id}"
            )
            if not node.copy_failures.is_due(name):
                continue
            holders = [other for other in others if shard not in corrupt_by_node.get(other, ())]
            sources = [other for other in holders if other in responses]
            is_awaited = machine.awaits_copy(shard, group)
            error = await self._repair(group, data, shard, sources, is_awaited=is_awaited) if sources else None
            # A copy that only lacks space is no reason to give up any points.
            if shard in damage.accepted and shard in data.store.corrupt and not isinstance(error, NoRoom):
                error = await self._try_salvage(group, data, shard, corrupt_by_node) or error
            if error is None or shard not in data.store.corrupt:
                node.copy_failures.clear(name)
            else:
                node.copy_failures.record(name, error, 0, partial(_needs_repair, group, machine, shard))
            if shard not in data.store.corrupt:
                continue
            if damage.unrepaired.get(shard) != holders:
                damage.unrepaired[shard] = holders
                remedy = "Start any stopped replica" if holders else NO_COPY_REMEDY
                logger.error(
                    "group %d: shard %s is corrupt, and %s: %s. %s",
                    group.id,
                    shard,
                    damage.obstacle(shard),
                    reason,
                    "Free some disk space" if isinstance(error, NoRoom) else remedy,
                )
            if sources:
                await self._checkpointer.spill_if_due(data)
        if data.store.corrupt and machine.data is data:
            await self._checkpointer.spill_if_due(data)
            # Replicas that try to salvage a shard at the same time refuse each other.
            self._due_ms[group.id] = clock.monotonic_ms() + RETRY_MS * node.world.random.uniform(0.5, 1)

    async def _try_salvage(
        self, group: RaftGroup, data: DataGroup, shard: ShardId, corrupt_by_node: Mapping[int, set[tuple[int, int]]]
    ) -> Exception | None:
        """Salvage a shard if all other replicas respond, except those of dead nodes. Return why that failed."""
        members = filter(None, map(self._node.meta.state.node, sorted(set(group.nodes.values()) - {self._node.id})))
        others = [member.id for member in members if not member.dead]
        if not corrupt_by_node.keys() >= set(others):
            return None
        others.sort(key=lambda other: shard in corrupt_by_node[other])  # an intact replica refuses at no cost
        try:
            await self._salvage.salvage(group, data, shard, others)
        except (CallerError, OSError, SystemFault) as error:
            logger.warning("group %d: shard %s cannot be salvaged yet: %s", group.id, shard, error)
            return error
        data.needs_checkpoint = True
        await self._checkpointer.collect_garbage(group.id)
        return None

    async def _repair(
        self, group: RaftGroup, data: DataGroup, shard: ShardId, others: Collection[int], *, is_awaited: bool
    ) -> Exception | None:
        """Fetch a shard from the first of `others` that can provide it. Return the last error if none can."""
        reason = data.store.corrupt.get(shard)
        if reason is None:  # the shard was dropped while another one was fetched
            return None
        if not is_awaited:
            logger.warning("group %d: shard %s is corrupt, fetching a copy: %s", group.id, shard, reason)
        lagging = _needing_snapshot(group)
        candidates = set(others) - lagging
        failure = None
        for node in sorted(
            others, key=lambda node: (node in lagging, not self._is_healthy(node), node != group.leader_node)
        ):
            machine = self._node.machines.get(group.id)
            if shard not in data.store.corrupt or machine is None or machine.data is not data:  # dropped or replaced
                return None
            index, directory = data.applied, data.store.begin_repair(shard)
            try:
                await self._fetch(node, group.id, data, shard, index, directory, candidates)
            except (CallerError, OSError, SystemFault) as error:
                if self._is_healthy(node):  # it may have no intact copy, so a sick node must get its turn
                    candidates.discard(node)
                logger.warning("group %d: cannot fetch shard %s from node %d: %s", group.id, shard, node, error)
                await self._node.world.workers.run(self._remove, directory)
                failure = error
                if isinstance(error, NoRoom):  # the other copies have about the same size
                    break
            else:
                level, outcome = (
                    (logging.INFO, "has arrived as") if is_awaited else (logging.WARNING, "is repaired with")
                )
                logger.log(level, "group %d: shard %s %s a copy from node %d", group.id, shard, outcome, node)
                data.needs_checkpoint = True
                await self._checkpointer.collect_garbage(group.id)
                return None
            finally:
                data.store.end_repair(shard)
        return failure

    def _remove(self, directory: str) -> None:
        if self._node.world.files.exists(directory):
            self._node.world.files.remove_tree(directory)

    def _is_healthy(self, node: int) -> bool:
        return self._health.penalty_ms(node) == 0

    def _check_source(self, node: int, candidates: Collection[int]) -> None:
        """Raise CallerError if the source of a copy is sick and another candidate is not.

        A node whose disk hangs would otherwise delay this repair, and all that follow it, until its calls time out.
        """
        if not self._is_healthy(node) and any(map(self._is_healthy, candidates)):
            raise CallerError(Status.TIME_OUT, "it is slow or unreachable, so another replica will be asked")

    async def _fetch(
        self,
        node: int,
        group: int,
        data: DataGroup,
        shard: ShardId,
        index: int,
        directory: str,
        candidates: Collection[int],
    ) -> None:
        request = ShardCopyRequest(group, (shard.database_id, shard.shard_key), index)
        opening = self._node.send(node, MIRROR_OPEN, request, OPEN_TIMEOUT_MS, Channel.SNAPSHOT)
        check_source = partial(self._check_source, node, candidates)
        listing = await watched(opening, check_source, ROUND_MS)
        try:
            await self._node.world.workers.run(make_durable_directories, self._node.world.files, directory)
            files = [(file, f"{directory}/{file.name}") for file in listed_files(listing)]
            await watched(self._fetcher.fetch(node, listing.copy, files), check_source, ROUND_MS)
            repaired = await self._node.world.workers.run(
                data.store.open_repaired, shard, directory, bytes(listing.buffers[0])
            )
            data.store.finish_repair(repaired)
        finally:
            await self._fetcher.end(node, listing.copy)

    # --- the intact replica -------------------------------------------------------------------------------------------

    async def _handle_open(self, request: ShardCopyRequest, deadline: Deadline) -> FileListing:
        """Flush a shard at least up to the requested log index, and offer its files and manifest for copying."""
        group = local_replica(self._node.driver, request.group)
        shard = ShardId(*request.shard)
        patience = deadline.within(self._node.calls.patience_ms(CATCH_UP_MS))
        await wait_until_applied(self._node.driver, group, request.index, patience)
        await self._comparison.confirm(group.id, [shard])
        data = self._node.machines[group.id].data
        if not data.store.has_shard(shard) or shard in data.store.corrupt:
            raise CallerError(Status.PARTITION_NOT_READY, f"shard {shard} is missing or corrupt on this node too")
        try:
            pinned = await self._checkpointer.flush_and_pin(group.id, shard)
        except CorruptData as error:
            raise CallerError(
                Status.PARTITION_NOT_READY, f"shard {shard} is corrupt on this node too: {error}"
            ) from None
        return self._copies.share_shards([(shard, pinned)])


def _needing_snapshot(group: RaftGroup) -> set[int]:
    """Return the nodes that cannot catch up while this replica leads and is corrupt. A follower knows of none."""
    progress, first = group.raw.status().progress, group.log.first_index()
    return {node for member, node in group.nodes.items() if member in progress and progress[member].match + 1 < first}


def _needs_repair(group: RaftGroup, machine: DataMachine, shard: ShardId) -> bool:
    return not group.closed and shard in machine.data.store.corrupt
