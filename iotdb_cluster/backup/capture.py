"""Pins what a backup copies: the meta state, and a fresh checkpoint of each data group, normally on its leader.

A capture has every write that was acknowledged before it began. Writes, compaction and slot moves continue while its
files are copied.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass

from msgspec import structs

from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.offered_group import OfferedGroup
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.maintenance import corrupt_replica_error
from iotdb_cluster.cluster.membership import pending_slot_decisions
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import (
    NodeContext,
    ReplicaComparison,
    barrier_at_leader,
    local_replica,
    wait_until_current,
)
from iotdb_cluster.cluster.slot_moves import ChecksumMismatch, CopyServer, FileFetcher, ListedFile
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import (
    BACKUP_IS_PINNING,
    BACKUP_OPEN,
    BACKUP_SECTION,
    BACKUP_WITHOUT_OVERWRITES,
    COPY_PIECE,
    BackedUpGroup,
    FileRangeRequest,
    OpenBackup,
    SectionRequest,
    SectionsRequest,
)
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import MIB, SNAPSHOT_PIECE_BYTES
from iotdb_cluster.common.packing import unpack
from iotdb_cluster.coordinator.corrections.findings import corrections_of
from iotdb_cluster.coordinator.mqtt.backup_notices import replay_notice
from iotdb_cluster.coordinator.tables.view_waiting import refresh_freezing_views
from iotdb_cluster.data.copies import GroupCopy
from iotdb_cluster.data.correction_entries import PartialCorrection
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.shards import Sharding, ShardMap, SpreadPartition
from iotdb_cluster.meta import MetaState
from iotdb_cluster.raft import RaftSnapshot
from iotdb_cluster.runtime.tasks import cancel_and_wait, gather_all
from iotdb_cluster.storage import ShardId

logger = logging.getLogger(__name__)

OPEN_MS = 600_000  # includes flushing the group
BARRIER_MS = 30_000
READ_MS = 120_000
POLL_MS = 100  # interval of the check whether a group has applied meta's decisions
COPY_IDLE_MS_MAX = 600_000  # an unused copy is released after this; long, because the target's disk may be slow
RENEWALS_PER_IDLE_LIMIT = 4
COPIES_MAX = 32  # copies that a node provides at the same time
PIECE_BYTES = 8 * MIB  # files are copied in pieces of this size, each of which is one object of a repository


class CorruptPinnedFile(ChecksumMismatch):
    """A file of the pinned `copy` does not match its checksum."""

    def __init__(self, copy: PinnedCopy, file: ListedFile) -> None:
        text = f"node {copy.node}, group {copy.group}: {file.name} does not match its checksum"
        super().__init__(file.shard_index, file.name, text)
        self.copy = copy


@dataclass(frozen=True, slots=True)
class PinnedCopy:
    """The files of a data group that are pinned on `node`."""

    group: int
    node: int
    listing: BackedUpGroup

    def pieces(self, file: ListedFile) -> Iterator[FileRangeRequest]:
        for offset in range(0, file.size, PIECE_BYTES):
            length = min(PIECE_BYTES, file.size - offset)
            yield FileRangeRequest(self.listing.copy, file.shard_index, file.name, offset, length, True)

    def check(self, file: ListedFile, crc: int) -> None:
        """Raise CorruptPinnedFile unless `crc` is the listed checksum of a file."""
        if crc != file.crc32c:
            raise CorruptPinnedFile(self, file)


@dataclass(frozen=True, slots=True)
class Capture:
    """A private copy of the meta state, and the data groups, which were pinned between two Unix times."""

    taken_ms: int
    pinned_ms: int
    meta: MetaState
    copies: list[PinnedCopy]


async def read_piece(node: NodeContext, source: int, piece: FileRangeRequest) -> bytes:
    """Read a range of a file that is pinned on the node `source`."""
    buffers, end = [], piece.offset + piece.length
    for offset in range(piece.offset, end, SNAPSHOT_PIECE_BYTES):
        request = structs.replace(piece, offset=offset, length=min(SNAPSHOT_PIECE_BYTES, end - offset))
        buffers.append(unpack(await node.send(source, COPY_PIECE, request, READ_MS, Channel.SNAPSHOT))[1][0])
    return b"".join(buffers)


@asynccontextmanager
async def kept_pinned(node: NodeContext, copies: list[PinnedCopy]) -> AsyncIterator[None]:
    """Keep the nodes from releasing copies that are not read for a long time during the block."""

    async def renew(copy: PinnedCopy) -> None:
        for _, path, _, _ in copy.listing.files[:1]:
            try:
                await read_piece(node, copy.node, FileRangeRequest(copy.listing.copy, 0, path, 0, 1, True))
            except CallerError as error:  # if the copy is gone and still needed, its next read fails the backup
                logger.warning("cannot keep the files of group %d pinned: %s", copy.group, error.message)

    async def renew_all() -> None:
        while True:
            await asyncio.sleep(COPY_IDLE_MS_MAX / RENEWALS_PER_IDLE_LIMIT / 1000)
            await gather_all(map(renew, copies))

    renewals = asyncio.ensure_future(renew_all())
    try:
        yield
    finally:
        await cancel_and_wait(renewals)


@dataclass(eq=False, repr=False)
class Capturer:
    """Captures the cluster, and pins this node's replicas for the captures of any node.

    `take_checkpoint(group)` checkpoints everything that is applied and pins the files.
    """

    _node: NodeContext
    _take_checkpoint: Callable[[int], Awaitable[tuple[RaftSnapshot, GroupCopy]]]
    _merge_for_backup: Callable[[int, GroupCopy], Awaitable[bool]]
    _comparison: ReplicaComparison
    _shared: CopyServer
    _fetcher: FileFetcher

    def __post_init__(self) -> None:
        self._open_copies = 0
        self._is_pinning = False  # a node runs one job at a time
        self._last_copies: dict[OpenBackup, int] = {}
        self._offers: dict[int, OfferedGroup] = {}  # by the id of the copy
        self._node.calls.serve(BACKUP_OPEN, self._open)
        self._node.calls.serve(BACKUP_SECTION, self._serve_section)
        self._node.calls.serve(BACKUP_WITHOUT_OVERWRITES, self._serve_without_overwrites)
        self._node.calls.serve(BACKUP_IS_PINNING, self._serve_is_pinning)

    @asynccontextmanager
    async def capture(
        self, job: Job, *, local_replicas: bool = False, preferred_sources: Mapping[int, int] | None = None
    ) -> AsyncIterator[Capture]:
        """Keep a capture of the cluster pinned during the block. A corrupt file is reported to its node.

        With `local_replicas`, the groups of which this node has a replica are copied from it, not from their leaders.
        `preferred_sources` has the nodes to copy from even if they are followers, by group.
        """
        await self._state_at_rest()
        await refresh_freezing_views(self._node)
        sources = preferred_sources or {}
        node, taken_ms = self._node, self._node.world.clock.wall_ms()
        async with AsyncExitStack() as pinned:
            self._is_pinning = True
            try:
                state = await self._state_at_rest()
                dump, slots, groups = state.dump(), state.table.dump(), state.groups
                notice = replay_notice(state, node.id)
                job.begin_phase("flushing", len(groups), "groups")
                copies = await gather_all(
                    self._pin(
                        group.id,
                        pinned,
                        job,
                        is_local=local_replicas and node.id in group.nodes,
                        preferred=sources[group.id] if sources.get(group.id) in group.nodes else 0,
                    )
                    for group in groups
                )
            finally:
                self._is_pinning = False
            meta = await blocking(node.world, MetaState.load, dump)
            state = await self._state_at_rest()
            if state.table.dump() != slots:
                raise CallerError(Status.QUERY_PROCESS_ERROR, "slots were moved during the backup: start it again")
            if replay_notice(state, node.id) not in (notice, b""):
                text = "MQTT messages were replayed during the backup, while its node did not respond: start it again"
                raise CallerError(Status.QUERY_PROCESS_ERROR, text)
            meta.reconcile_backup(state)
            try:
                yield Capture(taken_ms, node.world.clock.wall_ms(), meta, copies)
            except CorruptPinnedFile as error:
                await self._fetcher.end(error.copy.node, error.copy.listing.copy, error)
                raise

    async def _state_at_rest(self) -> MetaState:
        """Return the current meta state. Raises while slots are moving: they would be in two copies or in none."""
        await self._node.meta.barrier(self._node.deadline(BARRIER_MS))
        state = self._node.meta.state
        if state.restoring:
            raise CallerError(Status.QUERY_PROCESS_ERROR, "a restore into this cluster is incomplete: finish it first")
        if state.moves:
            text = "slots are being moved: wait until the membership change is complete"
            raise CallerError(Status.QUERY_PROCESS_ERROR, text)
        return state

    async def _pin(self, group: int, pinned: AsyncExitStack, job: Job, *, is_local: bool, preferred: int) -> PinnedCopy:
        node = self._node
        request = OpenBackup(group, node.id, in_sections=True)

        async def attempt(leader: int, deadline: Deadline) -> PinnedCopy:
            return PinnedCopy(group, leader, await node.calls.call(leader, BACKUP_OPEN, request, deadline))

        if is_local:
            copy = PinnedCopy(group, node.id, await self._open(request, node.deadline(OPEN_MS), as_it_is=True))
        elif preferred and (listing := await self._open_on(preferred, request)):
            copy = PinnedCopy(group, preferred, listing)
        else:
            copy = await node.leaders.run(
                group, attempt, node.deadline(OPEN_MS), repeatable=False, search_ms=BARRIER_MS
            )
        pinned.push_async_callback(self._fetcher.end, copy.node, copy.listing.copy)
        job.done += 1
        return copy

    async def _open_on(self, source: int, request: OpenBackup) -> BackedUpGroup | None:
        """Pin the replica of a node, whether it leads or not. Return None if it is unavailable, behind or corrupt."""
        try:
            return await self._node.send(source, BACKUP_OPEN, structs.replace(request, allows_follower=True), OPEN_MS)
        except CallerError as error:
            logger.info("group %d is copied from its leader, not node %d: %s", request.group, source, error.message)
            return None

    async def _open(self, request: OpenBackup, deadline: Deadline, *, as_it_is: bool = False) -> BackedUpGroup:
        """Pin and share a copy of this node's replica of a group, with all writes acknowledged before the call."""
        leader_only = not (as_it_is or request.allows_follower)
        await self._node.meta.barrier(deadline)
        if leader_only:
            await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        else:
            await wait_until_current(self._node.driver, [request.group], deadline.within(BARRIER_MS))
        group = local_replica(self._node.driver, request.group)
        while pending_slot_decisions(self._node.meta.state, self._node.meta.index, self._node.machines[group.id].data):
            # Until these are applied, slots that have moved would be in two copies or in none.
            if leader_only and not group.leads:
                raise group.not_leader()
            deadline.check(f"group {group.id} applied the latest moves of its slots")
            await asyncio.sleep(POLL_MS / 1000)
        if not as_it_is:  # a copy of local replicas is meant to save them as they are, even if they differ
            await self._comparison.confirm_group(group.id)
        if request.coordinator and request in self._last_copies:  # still pinned if the coordinator crashed
            await self._fetcher.end(self._node.id, self._last_copies.pop(request))
        if self._open_copies >= COPIES_MAX:
            raise CallerError(
                Status.WRITE_PROCESS_REJECT, f"node {self._node.id} is already serving {COPIES_MAX} copies, try again"
            )
        listing = await self._offer(request, may_merge=not as_it_is)
        self._last_copies[request] = listing.copy
        return listing

    async def _offer(self, request: OpenBackup, *, may_merge: bool) -> BackedUpGroup:
        """Pin a new checkpoint of a group, and serve it until its copy is released."""
        world = self._node.world
        with ExitStack() as until_released:
            self._open_copies += 1
            until_released.callback(self._on_release)
            copy, corrections, shardings = await self._checkpoint(request.group, until_released)
            if may_merge and await self._merge_for_backup(request.group, copy):
                copy, corrections, shardings = await self._checkpoint(request.group, until_released)
            shard_maps = await blocking(world, shard_maps_of, shardings)
            offer = await blocking(world, OfferedGroup, copy)
            held = until_released.pop_all()
        copy_id = self._shared.share_unlisted(offer.find_file, held.close, COPY_IDLE_MS_MAX)
        self._offers[copy_id] = offer
        held.callback(self._offers.pop, copy_id)
        return BackedUpGroup(
            copy=copy_id,
            files=offer.listed,
            index=copy.index,
            term=copy.term,
            corrections=corrections,
            shard_maps=shard_maps,
            sections=offer.listed_sections,
        )

    async def _checkpoint(
        self, group_id: int, until_released: ExitStack
    ) -> tuple[GroupCopy, tuple[PartialCorrection, ...], dict[int, Sharding]]:
        """Pin a new checkpoint of a group, and return it with its half-done corrections and its buckets."""
        local_replica(self._node.driver, group_id)  # raises if the replica was removed during a wait
        earlier = corrections_of(self._node.machines[group_id].data)  # one may end before the checkpoint is taken
        try:
            _, copy = await self._take_checkpoint(group_id)
        except CorruptData as error:
            raise corrupt_replica_error(self._node.id, group_id, error) from None
        until_released.callback(copy.release)
        data = self._node.machines[group_id].data
        return copy, _merge_corrections(earlier, corrections_of(data)), _copy_shardings(data)

    async def _serve_section(self, request: SectionRequest, _: Deadline) -> memoryview:
        return memoryview(await self._describe(request.copy, lambda offer: offer.packed_shards(request.index)))

    async def _serve_without_overwrites(self, request: SectionsRequest, _: Deadline) -> tuple[ShardId, ...]:
        return await self._describe(request.copy, lambda offer: offer.without_overwrites(request.indexes))

    async def _describe[T](self, copy_id: int, read: Callable[[OfferedGroup], T]) -> T:
        """Run `read` on a worker. Raises CallerError unless the copy stays pinned until its end."""
        self._shared.renew(copy_id)
        description = await blocking(self._node.world, read, self._offers[copy_id])
        self._shared.renew(copy_id)
        return description

    async def _serve_is_pinning(self, _: None, __: Deadline) -> bool:
        return self._is_pinning

    def _on_release(self) -> None:
        self._open_copies -= 1


def _copy_shardings(data: DataGroup) -> dict[int, Sharding]:
    """Return the layouts and first devices of the databases with buckets whose schemas are in a group."""
    return {
        database_id: schema.sharding.stored_copy()
        for database_id, schema in sorted(data.schemas().items())
        if schema.sharding.spread
    }


def shard_maps_of(shardings: Mapping[int, Sharding]) -> dict[int, ShardMap]:
    """Return the buckets of databases without their slots, because a restore assigns new ones. Blocks."""
    return {
        database_id: ShardMap(
            sharding.first_devices,
            {partition: SpreadPartition(*layout, {}) for partition, layout in sharding.layouts.items()},
        )
        for database_id, sharding in shardings.items()
    }


def _merge_corrections(
    earlier: list[PartialCorrection], later: list[PartialCorrection]
) -> tuple[PartialCorrection, ...]:
    """Return each correction once. If it differs between the two lists, its remaining rows are unknown."""
    merged = {
        (item.database_id, item.source.key): (
            item if item in earlier and item in later else structs.replace(item, remaining_from=None)
        )
        for item in earlier + later
    }
    return tuple(merged.values())
