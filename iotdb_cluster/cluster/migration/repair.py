"""Repairs a shard with corrupt files by replacing it with a complete copy from another replica.

A replica with a corrupt shard keeps applying entries in memory, but rejects reads of the shard. If it is the leader, it
transfers leadership to an intact member. It records its applied index, has another replica flush the shard at least
that far, and fetches the manifest and files into a separate directory. Once these are durable they replace the corrupt
shard; later writes are still in memory.
"""

from __future__ import annotations

import asyncio
import logging

from iotdb_cluster.cluster.maintenance import Checkpointer
from iotdb_cluster.cluster.migration.file_copy import BrokenFile, Fetcher, SharedCopies, listed_files
from iotdb_cluster.cluster.multiraft import Channel, Group
from iotdb_cluster.cluster.replicas import NodeContext, applied_here, replica_here
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import DAMAGED_UNITS, MIRROR_OPEN, Listing, OfGroup, OfUnit
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.runtime.world import make_durable_directories
from iotdb_cluster.storage import UnitId

logger = logging.getLogger(__name__)

ROUND_MS = 300
RETRY_MS = 2_000  # interval between attempts to repair a shard
CALL_MS = 30_000
ASK_MS = 2_000


class Repair:
    """Repairs the shards of one node, and serves copies of its intact shards to others."""

    def __init__(self, node: NodeContext, copies: SharedCopies, fetcher: Fetcher, checkpointer: Checkpointer) -> None:
        self._node = node
        self._copies = copies
        self._fetcher = fetcher
        self._checkpointer = checkpointer
        self._tried_ms: dict[tuple[int, UnitId], float] = {}
        node.calls.serve(MIRROR_OPEN, self._open)
        node.calls.serve(DAMAGED_UNITS, self._damaged)

    async def run(self) -> None:
        """Look for corrupt shards and repair them, until cancelled."""
        while True:
            await asyncio.sleep(ROUND_MS / 1000)
            now = self._node.world.clock.monotonic_ms()
            for known in [known for known in self._tried_ms if not self._is_damaged(*known)]:
                del self._tried_ms[known]
            for number, machine in list(self._node.machines.items()):
                data = machine.data
                if not data.store.corrupt:
                    continue
                await self._node.world.workers.run(data.store.mark_absent)
                group = self._node.driver.groups.get(number)
                if group is None:
                    continue
                if group.leads:
                    await self._hand_over(group)
                for unit in sorted(data.store.corrupt):
                    if unit in data.store.corrupt and now - self._tried_ms.get((number, unit), -1e18) >= RETRY_MS:
                        self._tried_ms[number, unit] = now
                        await self._repair(group, data, unit)

    def _is_damaged(self, number: int, unit: UnitId) -> bool:
        return number in self._node.machines and unit in self._node.machines[number].data.store.corrupt

    # --- leadership ---------------------------------------------------------------------------------------------------

    async def _hand_over(self, group: Group) -> None:
        """Transfer leadership to a reachable member without corrupt shards; writes continue until then."""
        if group.raw.transferee:
            return
        progress = group.raw.status().progress
        for member, node in sorted(group.nodes.items()):
            if node == self._node.id or member not in progress or not progress[member].active:
                continue
            try:
                damaged = await self._node.ask(node, DAMAGED_UNITS, OfGroup(group.id), ASK_MS, Channel.SNAPSHOT)
            except CallerError:
                continue
            if not damaged and group.leads:
                logger.warning("group %d: transferring leadership to node %d: local shards are corrupt", group.id, node)
                self._node.driver.transfer_leader(group, member)
                return

    async def _damaged(self, asked: OfGroup, _: Deadline) -> list[tuple[int, int]]:
        group = replica_here(self._node.driver, asked.group)
        return [
            (unit.storage_group_id, unit.partition) for unit in sorted(self._node.machines[group.id].data.store.corrupt)
        ]

    # --- the corrupt replica ------------------------------------------------------------------------------------------

    async def _repair(self, group: Group, data: DataGroup, unit: UnitId) -> None:
        reason = data.store.corrupt.get(unit)
        if reason is None:  # the shard was dropped while another one was fetched
            return
        others = [node for node in group.nodes.values() if node != self._node.id]
        if not others:
            logger.error("group %d: shard %s is corrupt and has no other copy: %s", group.id, unit, reason)
            return
        logger.warning("group %d: shard %s is corrupt, fetching a copy: %s", group.id, unit, reason)
        for node in sorted(others, key=lambda node: node != group.leader_node):
            if unit not in data.store.corrupt:  # dropped while it was fetched
                return
            index, directory = data.applied, data.store.begin_mirror(unit)
            try:
                await self._fetch(node, group.id, data, unit, index, directory)
            except (CallerError, OSError, SystemFault) as error:
                logger.warning("group %d: cannot fetch shard %s from node %d: %s", group.id, unit, node, error)
                await self._node.world.workers.run(self._remove, directory)
            else:
                logger.warning("group %d: shard %s is repaired with a copy from node %d", group.id, unit, node)
                await self._checkpointer.collect(group.id)
                return
            finally:
                data.store.end_mirror(unit)

    def _remove(self, directory: str) -> None:
        if self._node.world.files.exists(directory):
            self._node.world.files.remove_tree(directory)

    async def _fetch(self, node: int, group: int, data: DataGroup, unit: UnitId, index: int, directory: str) -> None:
        listing = await self._node.ask(
            node, MIRROR_OPEN, OfUnit(group, (unit.storage_group_id, unit.partition), index), CALL_MS, Channel.SNAPSHOT
        )
        broken: BrokenFile | None = None
        try:
            await self._node.world.workers.run(make_durable_directories, self._node.world.files, directory)
            wanted = [(file, f"{directory}/{file.name}") for file in listed_files(listing)]
            await self._fetcher.fetch(node, listing.copy, wanted)
            mirrored = await self._node.world.workers.run(
                data.store.open_mirror, unit, directory, bytes(listing.buffers[0])
            )
            data.store.finish_mirror(mirrored)
        except BrokenFile as error:
            broken = error
            raise
        finally:
            await self._fetcher.end(node, listing.copy, broken)

    # --- the intact replica -------------------------------------------------------------------------------------------

    async def _open(self, asked: OfUnit, deadline: Deadline) -> Listing:
        """Flush a shard at least up to the requested log index, and offer its files and manifest for copying."""
        group = replica_here(self._node.driver, asked.group)
        unit = UnitId(*asked.unit)
        await applied_here(self._node.driver, group, asked.index, deadline)
        data = self._node.machines[group.id].data
        if unit not in data.store.units() or unit in data.store.corrupt:
            raise CallerError(Status.PARTITION_NOT_READY, f"shard {unit} is missing or corrupt on this node too")
        try:
            pinned = await self._checkpointer.flushed_copy(group.id, unit)
        except CorruptData as error:
            raise CallerError(
                Status.PARTITION_NOT_READY, f"shard {unit} is corrupt on this node too: {error}"
            ) from None
        return self._copies.share_units(data, [(unit, pinned)])
