"""Salvages a shard of which no replica is intact, after the operator has accepted the loss; see docs/design/damage.md.

Only one replica may do so, and the others then fetch its result as in any repair. A replica therefore claims the shard
before it asks the others for their files, and refuses such a request while it has the claim.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import dataclass, replace

from iotdb_cluster.cluster.maintenance import Checkpointer
from iotdb_cluster.cluster.multiraft import Channel, RaftGroup
from iotdb_cluster.cluster.replicas import (
    NodeContext,
    describe_shard,
    local_replica,
    wait_until_applied,
    wait_until_current,
)
from iotdb_cluster.cluster.slot_moves.file_copy import CopyServer, FileFetcher, listed_files
from iotdb_cluster.cluster.transport import OFFER_REMAINS, Deadline, RemainsOffer, ShardRemains
from iotdb_cluster.cluster.transport.messages import ShardCopyRequest
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.data.copies import CopiedFile
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.data.touched_points import all_points, touched_points
from iotdb_cluster.partition.slots import partition_bounds
from iotdb_cluster.raft import EntryType
from iotdb_cluster.runtime.world import Pool, make_durable_directories
from iotdb_cluster.storage import FileInfo, ShardId
from iotdb_cluster.storage.disk.filenames import MANIFEST
from iotdb_cluster.storage.disk.manifest import manifest_bytes
from iotdb_cluster.storage.maintenance.salvage import SalvagePlan, plan_salvage, write_salvaged
from iotdb_cluster.storage.shards.remains import Remains
from iotdb_cluster.storage.tombstones import TimeRangeSet, Tombstone
from iotdb_cluster.storage.types import NO_POSITION, Position

logger = logging.getLogger(__name__)

CATCH_UP_MS = 2_000
OFFER_TIMEOUT_MS = 600_000  # a replica reads all files of the shard before it responds
OFFER_IDLE_MS_MAX = 3 * OFFER_TIMEOUT_MS  # the files are fetched once all replicas have read theirs
LOG_STEP_BYTES = MIB  # limits of one read of the log, which blocks the event loop
LOG_STEP_ENTRIES = 200
RANGES_SHOWN_MAX = 10


@dataclass(eq=False, repr=False)
class ShardSalvage:
    """Salvages this node's corrupt shards, and offers their intact files to other nodes that do so."""

    _node: NodeContext
    _copies: CopyServer
    _fetcher: FileFetcher
    _checkpointer: Checkpointer

    def __post_init__(self) -> None:
        self._claim: tuple[int, ShardId] | None = None
        self._node.calls.serve(OFFER_REMAINS, self._handle_offer)

    async def salvage(self, group: RaftGroup, data: DataGroup, shard: ShardId, others: Sequence[int]) -> None:
        """Replace a corrupt shard with what this node and all `others` have left of it.

        Raises CallerError if one of them is unavailable or can repair it, and OSError or SystemFault.
        """
        node = self._node
        self._claim = group.id, shard
        try:
            async with AsyncExitStack() as copies:
                await self._catch_up(group, data, shard)
                request = ShardCopyRequest(group.id, shard, data.applied)
                position = data.store.position_after_flush(shard)
                offers = {}
                for other in others:
                    offers[other] = await node.send(other, OFFER_REMAINS, request, OFFER_TIMEOUT_MS, Channel.SNAPSHOT)
                    copies.push_async_callback(self._fetcher.end, other, offers[other].copy, None)
                _check_none_catches_up(group, offers)
                await self._catch_up(group, data, shard)  # this replica needs every deletion that follows the offers
                await self._checkpointer.spill(group.id, shard)
                self._check_corrupt(group, data, shard)
                await self._rebuild(group, data, shard, offers, position)
        finally:
            self._claim = None

    async def _catch_up(self, group: RaftGroup, data: DataGroup, shard: ShardId) -> None:
        await wait_until_current(self._node.driver, [group.id], self._node.patient_deadline(CATCH_UP_MS))
        self._check_corrupt(group, data, shard)

    def _check_corrupt(self, group: RaftGroup, data: DataGroup, shard: ShardId) -> None:
        if self._node.machines[group.id].data is not data or shard not in data.store.corrupt:
            raise NotReady("it has been dropped or replaced")

    async def _rebuild(
        self, group: RaftGroup, data: DataGroup, shard: ShardId, offers: Mapping[int, RemainsOffer], position: Position
    ) -> None:
        """Replace a corrupt shard with one that is built from the intact files of this replica and of the offers.

        `position` is the log position of the shard's last change on this replica when the offers were requested.
        """
        world, store = self._node.world, data.store
        stored = store.stored_shard(shard)

        # Positions of different generations are not comparable. The files of a lagging replica could bring back deleted
        # points, which the plan can rule out only if it knows how far this replica was flushed.
        sources = {
            other: _decode(offer.remains, position if offer.is_current else NO_POSITION)
            for other, offer in offers.items()
            if offer.remains is not None
            and offer.remains.generation == store.generation(shard)
            and (offer.is_current or stored.required != NO_POSITION)
        }

        # The result goes into a new directory, so a failed attempt leaves the remaining files as they were.
        directory = store.begin_repair(shard)
        try:
            own = await world.workers.run(stored.inspect, world.files, pool=Pool.LONG)
            plan = await world.workers.run(plan_salvage, [own, *sources.values()], pool=Pool.LONG)
            # A lost change may have overwritten or deleted older points, which must not reappear unless the operator
            # has chosen to keep outdated values.
            doubtful = [*plan.lost_ranges(), *await self._changed_in_gap(group, shard, plan)]

            await world.workers.run(make_durable_directories, world.files, directory)
            offered = {other: offers[other] for other in sources}
            plan = replace(
                plan,
                files=await self._fetch(offered, plan.files, f"{directory}/node"),
                fallback_files=await self._fetch(offered, plan.fallback_files, f"{directory}/outvoted"),
            )

            with closing(self._node.copy_space.claim()) as claim:
                sizes = [info.bytes for infos in (*plan.files, *plan.fallback_files) for info in infos]
                await world.workers.run(claim.require, sizes)
                state = await world.workers.run(write_salvaged, store, shard, directory, plan, doubtful)

            # The manifest makes the directory the shard's own, so it is written after all files.
            store.finish_repair(await world.workers.run(store.open_repaired, shard, directory, manifest_bytes(state)))
            self._report(group.id, shard, plan, doubtful)
        finally:
            store.end_repair(shard)
            await world.workers.run(self._remove_unfinished, directory)

    def _remove_unfinished(self, directory: str) -> None:
        files = self._node.world.files
        if files.exists(directory) and not files.exists(f"{directory}/{MANIFEST}"):
            files.remove_tree(directory)

    async def _fetch(
        self, offers: Mapping[int, RemainsOffer], files: Sequence[list[FileInfo]], prefix: str
    ) -> list[list[FileInfo]]:
        """Return some files of this replica and of each offer with local paths, after fetching the offered ones.

        Opening the new shard deletes the copies.
        """
        local = [files[0]]
        for (other, offer), infos in zip(offers.items(), files[1:], strict=True):
            listed = {file.name: file for file in listed_files(offer)}
            local.append([info._replace(path=f"{prefix}{other}-{number}") for number, info in enumerate(infos)])
            targets = [(listed[info.path], copy.path) for info, copy in zip(infos, local[-1], strict=True)]
            await self._fetcher.fetch(other, offer.copy, targets)
        return local

    async def _changed_in_gap(self, group: RaftGroup, shard: ShardId, plan: SalvagePlan) -> list[Tombstone]:
        """Return tombstones for the points that may have changed in the log range that no manifest covers.

        If the log no longer has those entries, any point may have changed.
        """
        if plan.gap is None:
            return []
        (_, listed_index), end = plan.gap
        index = max(listed_index, 1) + 1  # index 1 is not a real entry
        tombstones: list[Tombstone] = []
        while group.log.first_index() <= index <= end[1] <= group.log.last_index():
            entries = group.log.read(index, min(end[1] + 1, index + LOG_STEP_ENTRIES), LOG_STEP_BYTES)
            by_kind = zip(entries.kinds, entries.data, strict=True)
            payloads = [payload for kind, payload in by_kind if kind == EntryType.NORMAL and payload]
            tombstones += await self._node.world.workers.run(touched_points, shard, payloads, end)
            if entries.last == end[1]:
                return tombstones
            index = entries.last + 1
        return [all_points(end)]

    def _report(self, group_id: int, shard: ShardId, plan: SalvagePlan, doubtful: Sequence[Tombstone]) -> None:
        bounds = partition_bounds(key_partition(shard.shard_key), self._node.partition_interval)
        filled = [(hole.first_time, hole.last_time) for hole in plan.filled_holes()]
        ranges = TimeRangeSet([*filled, *((tombstone.low, tombstone.high) for tombstone in doubtful)]).within(*bounds)
        if len(ranges) > RANGES_SHOWN_MAX:
            ranges = [(ranges[0][0], ranges[-1][1])]
        times = ", ".join(f"from {low} to {high}" for low, high in ranges)
        effect = "missing or outdated" if plan.keeps_outdated or filled else "missing"
        loss = f"points may be {effect} {times}" if ranges else "nothing was lost"
        text = f"salvaged {describe_shard(self._node, shard)}: {loss}"
        logger.warning("group %d: %s", group_id, text)
        self._node.machines[group_id].damage.record_salvage(shard, text)

    # --- the other replicas -------------------------------------------------------------------------------------------

    async def _handle_offer(self, request: ShardCopyRequest, deadline: Deadline) -> RemainsOffer:
        """Offer what this replica has left of a shard to the node that salvages it. Raises NotReady to refuse."""
        node = self._node
        shard = ShardId(*request.shard)
        group = local_replica(node.driver, request.group)

        # A lagging replica still responds: it may need a snapshot, which a corrupt leader cannot send.
        try:
            await wait_until_applied(node.driver, group, request.index, deadline.within(CATCH_UP_MS))
        except CallerError as error:
            logger.info("offering an older state of shard %s: %s", shard, error.message)
        is_current = group.applied >= request.index

        # Two salvages could have different results, and an intact copy allows a repair that loses nothing.
        store = node.machines[group.id].data.store
        if self._claim == (group.id, shard) or store.is_repairing:
            raise NotReady(f"node {node.id} is salvaging or repairing a shard itself")
        if is_current and shard not in store.corrupt:
            raise NotReady(f"node {node.id} knows of no damage to its copy")

        # The files must stay until they are fetched, so the copy takes over the pins. A part of a shared file is
        # offered with the size of the whole file, which its checksum covers.
        with ExitStack() as pins:
            remains = await self._inspect(group.id, shard, pins) if store.has_shard(shard) else None
            files = [
                (0, CopiedFile(info.path, info.part_of[1] if info.part_of else info.bytes, info.crc32c, info.path))
                for info in (remains.files if remains else ())
            ]
            listing = self._copies.share(files, pins.pop_all().close, idle_ms_max=OFFER_IDLE_MS_MAX)

        return RemainsOffer(
            copy=listing.copy,
            files=listing.files,
            remains=remains,
            is_current=is_current,
            first_index=group.log.first_index(),
            last_index=group.log.last_index(),
        )

    async def _inspect(self, group_id: int, shard: ShardId, pins: ExitStack) -> ShardRemains:
        """Write all applied changes of a shard to disk, and verify its files."""
        world = self._node.world
        store = self._node.machines[group_id].data.store
        generation = store.generation(shard)
        if store.is_readable(shard):
            pinned = await self._checkpointer.flush_and_pin(group_id, shard)
            pins.callback(pinned.release)
            stored = store.stored_shard(shard, pinned)
        else:
            await self._checkpointer.spill(group_id, shard)
            stored = store.stored_shard(shard)
        return _encode(await world.workers.run(stored.inspect, world.files, pool=Pool.LONG), generation)


def _check_none_catches_up(group: RaftGroup, offers: Mapping[int, RemainsOffer]) -> None:
    """Raise NotReady if a replica is behind but needs no snapshot, which a corrupt leader could not send."""
    leader = offers.get(group.leader_node)
    first_index = group.log.first_index() if leader is None else leader.first_index
    for node, offer in offers.items():
        if not offer.is_current and offer.last_index + 1 >= first_index:
            raise NotReady(f"node {node} is still catching up")


def _encode(remains: Remains, generation: int) -> ShardRemains:
    positions = remains.opened, remains.listed, remains.required, remains.flushed
    tombstones = [tombstone.to_json() for tombstone in remains.tombstones]
    return ShardRemains(
        generation, *positions, remains.files, remains.holes, tombstones, remains.keeps_outdated, remains.is_outvoted
    )


def _decode(sent: ShardRemains, applied: Position) -> Remains:
    """Return the remains of a replica that has `applied` a position, which need not have changed its files."""
    positions = sent.opened, sent.listed, sent.required, max(sent.flushed, applied)
    tombstones = list(map(Tombstone.from_json, sent.tombstones))
    return Remains(*positions, sent.files, sent.holes, tombstones, sent.keeps_outdated, sent.is_outvoted)
