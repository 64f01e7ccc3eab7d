"""Copies the prepared files of a shard to the replicas of its group, and logs the entry that installs them."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import Health, NodeContext, file_damage
from iotdb_cluster.cluster.slot_moves import CopyServer, FileFetcher
from iotdb_cluster.cluster.transport import STAGE_SHARD, Deadline, StageShard
from iotdb_cluster.cluster.transport.messages import READ_INDEX, GroupRequest
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.copies import CopiedFile
from iotdb_cluster.data.entries import EntryHeader, InstallShard
from iotdb_cluster.meta import GroupRecord
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.storage import FileInfo, ShardId
from iotdb_cluster.storage.disk.filenames import parse_chunk_name
from iotdb_cluster.storage.disk.manifest import ManifestState, manifest_bytes
from iotdb_cluster.storage.disk.restore_stage import RestoredCopy

CALL_MS = 30_000
BYTES_PER_MS_MIN = 100  # a slower copy times out; a node's lowest rate is shared by all its transfers
GRACE_MS = 3_000  # for the other replicas, once a majority has the files
CHECK_MS = 200
# A replica that reports a damaged file gets the first status. That ends the copy, so the others get the second.
_SOURCE_FAILURES = (Status.INTERNAL_SERVER_ERROR, Status.PARTITION_NOT_READY)


class DamagedDownload(CorruptData):
    """A file in the scratch directory was damaged after it had been downloaded and verified."""


@dataclass(frozen=True, slots=True)
class ShardDelivery:
    """Delivers shards from this node's scratch directory."""

    _node: NodeContext
    _copies: CopyServer
    _fetcher: FileFetcher
    _health: Health

    async def install(self, shard: ShardId, slot: int, files: Sequence[FileInfo], body: InstallShard) -> bool:
        """Make one attempt to install a shard, and return the outcome of its entry.

        Raises CallerError or DamagedDownload.
        """
        node = self._node
        group, epoch = node.meta.state.owner_of_slot(slot)
        await self.stage(group, RestoredCopy(*shard, slot, epoch, body.token), files)
        header = EntryHeader(NO_REQUEST, shard.database_id, slot, epoch, 0, shard.shard_key)
        return await node.proposals.propose_body(group.id, header, body, node.deadline(CALL_MS))

    async def stage(self, group: GroupRecord, copy: RestoredCopy, files: Sequence[FileInfo]) -> None:
        """Have the leader and a majority of a group store the files of a shard, without installing them."""
        node = self._node
        numbered = {parse_chunk_name(info.name) or 0: info for info in files}
        begin = (copy.epoch, 0)  # as after a slot move; the index of the entry is not known yet
        manifest = manifest_bytes(ManifestState(begin, begin, max(numbered, default=0) + 1, numbered))
        offered = [(0, CopiedFile(info.name, info.bytes, info.crc32c, source=info.path)) for info in files]
        listing = self._copies.share(offered, lambda: None)
        request = StageShard(
            copy=listing.copy, files=listing.files, buffers=[manifest], group=group.id, source=node.id, shard=copy
        )
        timeout_ms = CALL_MS + sum(info.bytes for info in files) / BYTES_PER_MS_MIN
        calls = {
            member: asyncio.create_task(node.send(member, STAGE_SHARD, request, timeout_ms, Channel.SNAPSHOT))
            for member in group.nodes
        }
        try:
            await self._wait_for_majority(group, calls)
        except CallerError as error:
            for info in files if error.code in _SOURCE_FAILURES else ():
                if damage := await file_damage(node.world, info):
                    raise DamagedDownload(damage) from None
            raise
        finally:
            await cancel_and_wait(*calls.values())
            await self._fetcher.end(node.id, listing.copy)

    async def _wait_for_majority(self, group: GroupRecord, calls: Mapping[int, asyncio.Task[None]]) -> None:
        """Wait until a majority of the voters has the files.

        The leader is always awaited, and other healthy replicas get as much time again, which saves them a repair.
        """
        clock = self._node.world.clock
        began_ms = clock.monotonic_ms()
        until_ms = math.inf
        voters = {replica.node for replica in group.target}
        while True:
            pending = {member: call for member, call in calls.items() if not call.done()}
            failures = {member: error for member, call in calls.items() if call.done() and (error := call.exception())}
            for error in failures.values():
                if not is_transient(error) or 2 * len(voters - failures.keys()) <= len(voters):
                    raise error
            if 2 * len(voters - failures.keys() - pending.keys()) > len(voters):
                now_ms = clock.monotonic_ms()
                until_ms = min(until_ms, now_ms + max(GRACE_MS, now_ms - began_ms))
                is_worth_waiting = now_ms < until_ms and not all(map(self._health.penalty_ms, pending))
                if not pending or (not is_worth_waiting and await self._leader_of(group) not in pending):
                    return
            await asyncio.wait(pending.values(), timeout=CHECK_MS / 1000, return_when=asyncio.FIRST_COMPLETED)

    async def _leader_of(self, group: GroupRecord) -> int:
        """Return the node that leads a group. A node without a replica has to ask, because it sees no elections."""
        node = self._node

        async def confirm(member: int, deadline: Deadline) -> int:
            await node.calls.call(member, READ_INDEX, GroupRequest(group.id), deadline)
            return member

        if leader := node.leaders.leader(group.id):
            return leader
        return await node.leaders.run(group.id, confirm, node.deadline(CALL_MS), repeatable=True)


def is_transient(error: BaseException) -> bool:
    """Return whether a failed step of a restore may succeed without the help of an operator."""
    return isinstance(error, CallerError) and error.code != Status.QUERY_PROCESS_ERROR
