"""Sends and receives snapshots of data groups, for members that need entries which the log has dropped.

Raft's snapshot message has only a log position and the members. Before sending it, the leader streams the files: it
offers a list (path, size, checksum), sends the missing data in pieces of at most 4 MiB with a CRC each, many small
ones at a time, and sends a finish request. The member then verifies and syncs every file, and opens a replica from
them. Only then is the message sent; a member that lacks the files drops it. The driver writes the `InstallRecord`
record, which makes the staged directory the live one, and the opened replica replaces the old one.

The offer omits the shards that the member has unchanged; see `kept_shards`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import crc32c

from iotdb_cluster.cluster.multiraft import Channel, RaftGroup
from iotdb_cluster.cluster.replicas.bandwidth import Bandwidth
from iotdb_cluster.cluster.replicas.barriers import wait_until_applied
from iotdb_cluster.cluster.replicas.comparison import ReplicaComparison
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.copy_sources import SuspectSource, read_source, verify_source
from iotdb_cluster.cluster.replicas.copy_space import SpaceClaim
from iotdb_cluster.cluster.replicas.data_replica import DataMachine
from iotdb_cluster.cluster.replicas.file_format import set_file_format
from iotdb_cluster.cluster.replicas.kept_shards import KeptShards, find_unchanged, unflushed_matches
from iotdb_cluster.cluster.replicas.staging import SnapshotFile, SnapshotStage, reopen_stage, run_syncs
from iotdb_cluster.cluster.transport import (
    SNAPSHOT_MATCH,
    SNAPSHOT_PARTIAL_OFFER,
    Deadline,
    MatchedShards,
    MatchShards,
    OfferedShard,
    PartialOffer,
    PeerMethod,
    messages,
)
from iotdb_cluster.common.errors import CallerError, CorruptData, NoRoom, Status, SystemFault
from iotdb_cluster.common.limits import (
    COPY_CALLS_IN_FLIGHT,
    COPY_FILE_BYTES_MIN,
    SNAPSHOT_BYTES_PER_S_MIN,
    SNAPSHOT_PIECE_BYTES,
    SNAPSHOT_PIECES_IN_FLIGHT,
    SNAPSHOTS_SENT_MAX,
)
from iotdb_cluster.data.copies import CopiedFile, GroupCopy
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.raft import Message, RaftSnapshot
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.node_tasks import FatalTask
from iotdb_cluster.runtime.tasks import cancel_and_wait, shielded
from iotdb_cluster.runtime.world import World
from iotdb_cluster.storage import ShardId

logger = logging.getLogger(__name__)

PIECE_TIMEOUT_MS = 30_000
QUEUED_PIECE_MS = 1_000  # added to a piece's timeout for each one ahead of it, which the member may have to sync
PIECES_PER_READ = COPY_CALLS_IN_FLIGHT // 4  # the pieces of small files are read together
VERIFY_TIMEOUT_MS = 300_000  # timeout of a match, offer or finish request, which may read many files
RETRY_MS = 1_000  # pause after a failed transfer, until it counts as stalled
SWEEP_MS = 5_000
CLAIM_IDLE_MS_MAX = 2 * PIECE_TIMEOUT_MS  # the space of an abandoned transfer goes to other copies after this long
STAGE_IDLE_MS_MAX = 600_000  # staged files are deleted after this long without new data


# --- sending ----------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class SnapshotProgress:
    """The progress of a snapshot transfer.

    `done` of `total` bytes are at the member or in flight, and this attempt has sent `sent` of them.
    """

    group: int
    node: int
    index: int
    done: int
    sent: int
    total: int
    since_ms: float


class SnapshotSender:
    """Sends snapshots of the groups that this node leads.

    `pin_checkpoint(group, fresh, member)` returns a checkpoint for a member, with its files pinned.
    """

    def __init__(
        self,
        node: NodeContext,
        bandwidth: Bandwidth,
        pin_checkpoint: Callable[[int, bool, int], Awaitable[tuple[RaftSnapshot, GroupCopy]]],
        comparison: ReplicaComparison,
    ) -> None:
        self._node = node
        self._comparison = comparison
        self._pin_checkpoint = pin_checkpoint
        self._timeout_s = node.settings.catch_up_timeout_ms / 1000
        self._bandwidth = bandwidth
        self._progress: dict[tuple[int, int], SnapshotProgress] = {}  # by group and node
        self._tasks: dict[tuple[int, int], asyncio.Task[None]] = {}  # by group and member
        self._pin_tasks: set[asyncio.Future[tuple[RaftSnapshot, GroupCopy]]] = set()
        self._semaphore = asyncio.Semaphore(SNAPSHOTS_SENT_MAX)
        self.kept_shards = 0  # that accepted offers have omitted, since the node started
        self.sent_bytes = 0

    def send(self, group: RaftGroup, message: Message) -> None:
        """Start the transfer for a Raft snapshot message. Its result is reported to the driver."""
        key = (group.id, message.to)
        previous = self._tasks.pop(key, None)
        if previous is not None:
            previous.cancel()
        task = self._tasks[key] = asyncio.get_running_loop().create_task(self._run(group, message))
        task.add_done_callback(lambda ended: self._on_task_done(key, ended))

    def _on_task_done(self, key: tuple[int, int], task: asyncio.Task[None]) -> None:
        if self._tasks.get(key) is task:
            del self._tasks[key]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._node.tasks.record_failure(FatalTask.SNAPSHOTS, error)

    def forget(self, group_id: int) -> None:
        """Cancel the snapshot transfers of a group that was closed on this node."""
        for key in [key for key in self._tasks if key[0] == group_id]:
            self._tasks.pop(key).cancel()

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks.values())
        await cancel_and_wait(*self._pin_tasks)

    async def _run(self, group: RaftGroup, message: Message) -> None:
        node = group.nodes.get(message.to, 0)
        name = f"the snapshot of group {group.id} for node {node}"
        sent = None
        pause_ms: float = RETRY_MS
        try:
            async with self._semaphore:
                sent = await self._send(group, message, node)
            self._node.copy_failures.clear(name)
        except (CallerError, CorruptData, OSError) as error:
            reason = str(error) or "timed out"
            logger.warning("group %d: sending a snapshot to node %d failed: %s", group.id, node, reason)
            if isinstance(error, SuspectSource):
                await verify_source(self._node, error.path)
            pause_ms = self._node.copy_failures.record(name, error, RETRY_MS, partial(_is_needed, group, message))
        if sent is None:
            await asyncio.sleep(pause_ms / 1000)
            self._node.driver.snapshot_failed(group, message.to)
        elif _is_still_leader(group, message):
            self._node.driver.deliver_snapshot(group, replace(message, snapshot=sent))

    async def _send(self, group: RaftGroup, message: Message, node: int) -> RaftSnapshot | None:
        """Transfer a snapshot's files to a member. Return the snapshot, or None if the time ran out part of the way."""
        progress: SnapshotProgress | None = None
        copy: GroupCopy | None = None
        try:
            # The snapshot replaces the member's shards, so a leader that has lost points unnoticed
            # would spread the loss.
            await self._comparison.confirm_group(group.id, recipient=node)
            snapshot, copy = await self._pin_copy(group.id, message.to)

            listing = await self._node.world.workers.run(_list_files, copy, ())
            transfer = _Transfer(group, message, node, snapshot, self._node.world.random.getrandbits(63))
            progress = SnapshotProgress(
                group.id, node, snapshot.index, 0, 0, listing.size, self._node.world.clock.monotonic_ms()
            )
            self._progress[group.id, node] = progress

            # Matching shards has its own timeouts, so that it cannot use up the time for sending files.
            kept = await self._find_kept(transfer, copy)
            if kept:
                listing = await self._node.world.workers.run(_list_files, copy, kept)
            async with asyncio.timeout(self._timeout_s):
                await self._transfer(transfer, listing, progress)
            logger.info("group %d: node %d has snapshot %d", group.id, node, snapshot.index)
        except TimeoutError:
            # The member keeps what it has received, so an attempt that made progress does not count as a failure.
            if progress is None or not progress.sent:
                raise
            logger.info("group %d: the snapshot for node %d timed out; the next attempt resumes it", group.id, node)
            return None
        finally:
            self._progress.pop((group.id, node), None)
            if copy is not None:
                copy.release()
        return snapshot

    async def _pin_copy(self, group_id: int, member: int) -> tuple[RaftSnapshot, GroupCopy]:
        """Pin a group's checkpoint for sending.

        Pinning may flush, so it is shielded from cancellation. If the caller is cancelled, the files are released as
        soon as they are pinned.
        """
        pin_task = asyncio.ensure_future(self._pin_checkpoint(group_id, False, member))
        self._pin_tasks.add(pin_task)
        pin_task.add_done_callback(self._pin_tasks.discard)
        try:
            return await shielded(pin_task)
        except asyncio.CancelledError:
            pin_task.add_done_callback(self._release)
            raise

    def _release(self, pin_task: asyncio.Future[tuple[RaftSnapshot, GroupCopy]]) -> None:
        if pin_task.cancelled():
            return
        error = pin_task.exception()
        if error is None:
            pin_task.result()[1].release()
        elif not isinstance(error, CallerError | CorruptData):
            self._node.tasks.record_failure(FatalTask.SNAPSHOTS, error)

    def progress(self) -> list[SnapshotProgress]:
        """Return the progress of each running snapshot transfer."""
        return [self._progress[key] for key in sorted(self._progress)]

    async def _find_kept(self, transfer: _Transfer, copy: GroupCopy) -> set[str]:
        """Return the names of the shards that the member has unchanged."""

        async def ask_member(shards: list[OfferedShard]) -> MatchedShards:
            request = MatchShards(**transfer.common_fields(), shards=shards)
            return await self._call(transfer, SNAPSHOT_MATCH, request, VERIFY_TIMEOUT_MS)

        data = self._node.machines[transfer.group.id].data
        return await find_unchanged(self._node.world, data, copy.shards(), ask_member)

    async def _transfer(self, transfer: _Transfer, listing: _Listing, progress: SnapshotProgress) -> None:
        files, listed, kept = listing.files, listing.offered, listing.kept
        if kept:
            partial_offer = PartialOffer(**transfer.common_fields(), files=listed, kept=kept)
            response = await self._call(transfer, SNAPSHOT_PARTIAL_OFFER, partial_offer, VERIFY_TIMEOUT_MS)
        else:
            offer = messages.SnapshotOffer(**transfer.common_fields(), files=listed)
            response = await self._call(transfer, messages.SNAPSHOT_OFFER, offer, VERIFY_TIMEOUT_MS)
        if not response.wanted:
            return
        self.kept_shards += len(kept)
        missing_bytes = listing.size - sum(response.have)
        progress.done = progress.total - missing_bytes
        logger.info(
            "group %d: sending snapshot %d to node %d: %d bytes; it keeps %d of %d shards",
            progress.group,
            progress.index,
            progress.node,
            missing_bytes,
            len(kept),
            listing.shard_count,
        )
        await self._send_pieces(transfer, self._batches(files, response.have), progress)
        # Use the snapshot message's connection to make sure that it is open. Otherwise the message would be lost.
        finish = messages.SnapshotCall(**transfer.common_fields())
        await self._call(transfer, messages.SNAPSHOT_FINISH, finish, VERIFY_TIMEOUT_MS, Channel.DATA)

    @property
    def _piece_bytes(self) -> int:
        return min(SNAPSHOT_PIECE_BYTES, self._bandwidth.piece_bytes)

    def _batches(self, files: Sequence[CopiedFile], received_bytes: Sequence[int]) -> Iterator[list[_Piece]]:
        """Yield the missing pieces in order, in batches that are together no larger than one full piece."""
        batch: list[_Piece] = []
        batch_bytes = 0
        for file_index, (file, start) in enumerate(zip(files, received_bytes, strict=True)):
            offset = start
            while offset < file.size:
                size = min(self._piece_bytes, file.size - offset)
                if batch and (batch_bytes + size > self._piece_bytes or len(batch) == PIECES_PER_READ):
                    yield batch
                    batch = []
                    batch_bytes = 0
                batch.append(_Piece(file, file_index, offset, size))
                batch_bytes += size
                offset += size
        if batch:
            yield batch

    async def _send_pieces(
        self, transfer: _Transfer, batches: Iterator[list[_Piece]], progress: SnapshotProgress
    ) -> None:
        """Send pieces in order. The limit on those in flight is in bytes, so small files need few round trips."""
        world = self._node.world
        in_flight: deque[tuple[int, asyncio.Task[None]]] = deque()  # the size and the call of each piece
        try:
            for batch in batches:
                batch_bytes = sum(piece.size for piece in batch)
                room_bytes = SNAPSHOT_PIECES_IN_FLIGHT * self._piece_bytes - batch_bytes
                while in_flight and (
                    len(in_flight) + len(batch) > COPY_CALLS_IN_FLIGHT
                    or sum(size for size, _ in in_flight) > room_bytes
                ):
                    await in_flight.popleft()[1]
                paced_bytes = max(batch_bytes, len(batch) * COPY_FILE_BYTES_MIN)
                await self._bandwidth.sending.wait(paced_bytes, self._bytes_per_s(transfer))
                for piece, (data, crc) in zip(batch, await world.workers.run(_read_pieces, world, batch), strict=True):
                    request = messages.SnapshotPiece(
                        **transfer.common_fields(), file=piece.file_index, offset=piece.offset, crc=crc, buffers=[data]
                    )
                    timeout_ms = PIECE_TIMEOUT_MS + len(in_flight) * QUEUED_PIECE_MS
                    call = self._send_piece(transfer, piece, request, timeout_ms)
                    in_flight.append((piece.size, asyncio.get_running_loop().create_task(call)))
                progress.done += batch_bytes
                progress.sent += batch_bytes
                self.sent_bytes += batch_bytes
            while in_flight:
                await in_flight.popleft()[1]
        finally:
            await cancel_and_wait(*(call for _, call in in_flight))

    async def _send_piece(
        self, transfer: _Transfer, piece: _Piece, request: messages.SnapshotPiece, timeout_ms: float
    ) -> None:
        try:
            await self._call(transfer, messages.SNAPSHOT_PIECE, request, timeout_ms)
        except CallerError as error:
            # The member compares a file's checksum when it stores the last piece.
            if error.code == Status.INTERNAL_SERVER_ERROR and piece.offset + piece.size == piece.file.size:
                raise SuspectSource(piece.file.source, error.message) from None
            raise

    def _bytes_per_s(self, transfer: _Transfer) -> float:
        """Return a snapshot's current rate limit. One that restores redundancy yields less to clients."""
        rate = self._bandwidth.bytes_per_s
        is_learner = transfer.message.to in transfer.group.raw.conf_state.learners
        if not is_learner or any(member.dead for member in self._node.meta.state.nodes):
            rate = max(rate, SNAPSHOT_BYTES_PER_S_MIN)
        return min(rate, self._node.settings.snapshot_bytes_per_s)

    async def _call[RequestT, ResponseT](
        self,
        transfer: _Transfer,
        method: PeerMethod[RequestT, ResponseT],
        request: RequestT,
        timeout_ms: float,
        channel: Channel = Channel.SNAPSHOT,
    ) -> ResponseT:
        if not _is_still_leader(transfer.group, transfer.message):
            raise transfer.group.not_leader()
        return await self._node.calls.call(transfer.node, method, request, self._node.deadline(timeout_ms), channel)


@dataclass(frozen=True, slots=True)
class _Transfer:
    """One attempt to send a member a snapshot."""

    group: RaftGroup
    message: Message
    node: int
    snapshot: RaftSnapshot
    number: int

    def common_fields(self) -> dict[str, Any]:
        """Return the fields that all requests of this transfer have in common."""
        return {
            "group": self.group.id,
            "generation": self.group.generation,
            "replica": self.message.to,
            "leader_term": self.message.term,
            "transfer": self.number,
            "index": self.snapshot.index,
            "term": self.snapshot.term,
        }


class _Listing(NamedTuple):
    """The files that a transfer offers, their total size, and the names of the shards that it omits."""

    files: list[CopiedFile]
    offered: list[tuple[str, int, int]]
    size: int
    kept: list[str]
    shard_count: int


def _list_files(copy: GroupCopy, kept: Collection[str]) -> _Listing:
    files = copy.snapshot_files(kept)
    offered = [(file.path, file.size, file.crc32c) for file in files]
    return _Listing(files, offered, sum(file.size for file in files), sorted(kept), sum(map(len, copy.sections)))


def _is_still_leader(group: RaftGroup, message: Message) -> bool:
    return group.leads and group.raw.term == message.term


def _is_needed(group: RaftGroup, message: Message) -> bool:
    """Return whether the recipient of a snapshot message still depends on a snapshot from this node."""
    if group.closed or not _is_still_leader(group, message):
        return False
    progress = group.raw.status().progress.get(message.to)
    return progress is not None and progress.match + 1 < group.log.first_index()


class _Piece(NamedTuple):
    """A byte range of a snapshot file. `file_index` is the file's position in the offer."""

    file: CopiedFile
    file_index: int
    offset: int
    size: int


def _read_pieces(world: World, pieces: Sequence[_Piece]) -> list[tuple[bytes, int]]:
    """Return the bytes and the CRC32C of each piece. Runs on a worker; raises SuspectSource."""
    contents = []
    for file, _, offset, size in pieces:
        data = read_source(world.files, file, offset, size)
        contents.append((data, crc32c.crc32c(data)))
    return contents


# --- receiving --------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _IncomingSnapshot:
    """The state of a snapshot that a replica is receiving. `lock` protects the staged files."""

    base: str
    stage: SnapshotStage
    claim: SpaceClaim
    used_ms: float
    transfer: int = 0
    index: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    kept: KeptShards | None = None  # of the newest transfer
    verified: set[tuple[str, int]] = field(default_factory=set)  # see `KeptShards`
    verified_for: int = 0  # the index of the newest snapshot that `verified` was used for

    def release_kept(self) -> None:
        if self.kept is not None:
            self.kept.close()
            self.kept = None


class SnapshotReceiver:
    """Receives snapshots for this node's replicas, unless they would use the reserved disk space.

    `flush_matching(group, matches)` flushes some shards of a group.
    """

    def __init__(
        self,
        node: NodeContext,
        bandwidth: Bandwidth,
        flush_matching: Callable[[int, Callable[[ShardId], bool]], Awaitable[bool]],
    ) -> None:
        self._node = node
        self._flush_matching = flush_matching
        self._bandwidth = bandwidth
        self._incoming: dict[int, _IncomingSnapshot] = {}
        node.runner.add(MaintenanceJob("snapshot_leftovers", self._sweep_all, SWEEP_MS, share=0.1))
        node.calls.serve(SNAPSHOT_MATCH, self._handle_match)
        node.calls.serve(SNAPSHOT_PARTIAL_OFFER, self._handle_offer)
        node.calls.serve(messages.SNAPSHOT_OFFER, self._handle_offer)
        node.calls.serve(messages.SNAPSHOT_PIECE, self._handle_piece)
        node.calls.serve(messages.SNAPSHOT_FINISH, self._handle_finish)

    def register(self, group_id: int, base: str) -> None:
        """Start accepting snapshots for a group's replica, whose directories have the prefix `base`."""
        stage = SnapshotStage(self._node.world.files, base)
        claim = self._node.copy_space.claim()
        self._incoming[group_id] = _IncomingSnapshot(base, stage, claim, self._node.world.clock.monotonic_ms())

    async def forget(self, group_id: int) -> None:
        """Stop accepting snapshots for a group that was closed on this node, and delete its staged files."""
        incoming = self._incoming.pop(group_id, None)
        if incoming is not None:
            incoming.claim.close()
            async with incoming.lock:
                incoming.release_kept()
                await self._node.world.workers.run(incoming.stage.abandon)

    def _find(self, request: messages.SnapshotCall) -> tuple[RaftGroup, DataMachine, _IncomingSnapshot]:
        """Return the replica that a snapshot request is for.

        Raises CallerError if it is not on this node, or if the sender's term is stale.
        """
        group_id = request.group
        group, incoming = self._node.driver.groups.get(group_id), self._incoming.get(group_id)
        if group is None or incoming is None:
            raise CallerError(Status.PARTITION_NOT_READY, f"this node has no replica of group {group_id}")
        if (group.generation, group.replica) != (request.generation, request.replica):
            raise CallerError(Status.PARTITION_NOT_READY, f"this node has another replica of group {group_id}")
        if request.leader_term < group.raw.term:
            raise CallerError(
                Status.NO_LEADER,
                f"group {group_id} is in term {group.raw.term}, the sender led term {request.leader_term}",
            )
        return group, self._node.machines[group_id], incoming

    def _join_transfer(self, request: messages.SnapshotCall) -> KeptShards | None:
        """Make a request's transfer the current one. Return its local part, or None if the snapshot is not needed."""
        group, machine, incoming = self._find(request)
        if _is_restoring(group):
            raise CallerError(Status.WRITE_PROCESS_REJECT, f"group {group.id} is installing a snapshot")
        if request.index <= group.raw.commit or machine.has_staged(request.index, request.term):
            return None
        if incoming.kept is None or incoming.transfer != request.transfer:
            incoming.release_kept()
            incoming.kept = KeptShards(self._node.world, machine.data, incoming.verified)
        incoming.transfer = request.transfer
        incoming.index = incoming.verified_for = request.index
        incoming.used_ms = self._node.world.clock.monotonic_ms()
        return incoming.kept

    async def _handle_match(self, request: MatchShards, deadline: Deadline) -> MatchedShards:
        group, machine, incoming = self._find(request)
        await wait_until_applied(self._node.driver, group, group.raw.commit, deadline)  # it may have just started
        if unflushed := unflushed_matches(machine.data.store, request.shards):
            await self._flush_matching(group.id, unflushed.__contains__)
        async with incoming.lock:
            kept = self._join_transfer(request)
            if kept is None or not incoming.stage.can_link:
                return MatchedShards({})
            try:
                return await kept.match(request.shards)
            finally:
                incoming.used_ms = self._node.world.clock.monotonic_ms()

    async def _handle_offer(self, request: messages.SnapshotOffer, _: Deadline) -> messages.SnapshotOfferResponse:
        _group, machine, incoming = self._find(request)
        async with incoming.lock:
            kept = self._join_transfer(request)
            if kept is None:
                return messages.SnapshotOfferResponse(False)
            previous = machine.drop_candidate()

            def begin() -> list[int]:
                files = [SnapshotFile(*file) for file in request.files]
                if previous is not None:
                    previous.close()
                    reopen_stage(self._node.world.files, incoming.base, previous.directory)
                local = kept.local_files(files, request.kept if isinstance(request, PartialOffer) else ())
                received_bytes = incoming.stage.begin(files, local)
                missing = [file.size - size for file, size in zip(files, received_bytes, strict=True)]
                incoming.claim.require([*missing, *(file.size for file in local.manifests)])
                try:
                    incoming.stage.add_local(local)
                except OSError:
                    incoming.verified.clear()  # a file may have vanished since
                    raise
                return received_bytes

            try:
                return messages.SnapshotOfferResponse(True, await self._run_on_worker(incoming, begin))
            finally:
                kept.unpin()

    async def _handle_piece(self, request: messages.SnapshotPiece, _: Deadline) -> None:
        (data,) = request.buffers
        incoming = self._find(request)[2]
        async with incoming.lock:
            self._check_current(request, incoming)

            def write() -> None:
                if crc32c.crc32c(data) != request.crc:
                    raise CorruptData(f"a block of {len(data)} bytes does not match its checksum")
                incoming.claim.check(len(data))
                incoming.stage.write(request.file, request.offset, data, self._bandwidth.unsynced_bytes_max)
                incoming.claim.consume(len(data))

            await self._run_on_worker(incoming, write)
            if incoming.stage.unsynced_bytes >= self._bandwidth.unsynced_bytes_max:
                await self._sync(incoming, incoming.stage.file_syncs())

    async def _handle_finish(self, request: messages.SnapshotCall, _: Deadline) -> None:
        """Verify and sync the files of a fully received snapshot, and open a replica from them."""
        group, machine, incoming = self._find(request)
        index, term = request.index, request.term
        async with incoming.lock:
            self._check_current(request, incoming)
            incoming.transfer = 0
            incoming.claim.release()
            await self._sync(incoming, [*incoming.stage.file_syncs(), *incoming.stage.directory_syncs()])

            def finish() -> DataGroup:
                files = incoming.stage.expected
                directory = incoming.stage.finish(index)
                incoming.verified.clear()
                data = _open_replica(self._node.world, group.id, directory, (index, term))
                # If the log has passed this snapshot already, the next one must be quick.
                incoming.verified.update((f"{directory}/{file.path}", file.crc32c) for file in files)
                return data

            data = await self._run_on_worker(incoming, finish)
            set_file_format(data.store, self._node.settings, self._node.world)
            if index > group.raw.commit:
                machine.set_candidate(data, term)
            else:  # the replica has caught up through the log in the meantime
                await self._run_on_worker(incoming, lambda: self._discard(data))

    def _check_current(self, request: messages.SnapshotCall, incoming: _IncomingSnapshot) -> None:
        self._find(request)
        if request.transfer != incoming.transfer:
            raise CallerError(Status.WRITE_PROCESS_REJECT, "a newer transfer of this snapshot has begun")
        incoming.used_ms = self._node.world.clock.monotonic_ms()

    async def _run_on_worker[T](self, incoming: _IncomingSnapshot, work: Callable[[], T]) -> T:
        with _aborting_on_fault(incoming):
            return await self._node.world.workers.run(work)

    async def _sync(self, incoming: _IncomingSnapshot, jobs: Sequence[Callable[[], None]]) -> None:
        with _aborting_on_fault(incoming):
            await run_syncs(self._node.world.workers, jobs, self._bandwidth.syncs_max)

    def _discard(self, data: DataGroup) -> None:
        data.close()
        self._node.world.files.remove_tree(data.directory)

    async def _sweep_all(self) -> None:
        """Delete received files that are no longer useful."""
        for group_id, incoming in list(self._incoming.items()):
            group, machine = self._node.driver.groups.get(group_id), self._node.machines.get(group_id)
            if group is not None and machine is not None and not incoming.lock.locked():
                await self._sweep(group, machine, incoming)

    async def _sweep(self, group: RaftGroup, machine: DataMachine, incoming: _IncomingSnapshot) -> None:
        async with incoming.lock:
            if (
                machine.candidate is not None
                and not _is_restoring(group)
                and machine.candidate.applied <= group.raw.commit
            ):
                data = machine.drop_candidate()
                if data is not None:
                    await self._node.world.workers.run(self._discard, data)
            idle_ms = self._node.world.clock.monotonic_ms() - incoming.used_ms
            idle = idle_ms > STAGE_IDLE_MS_MAX
            is_obsolete = 0 < incoming.index <= group.raw.commit
            if is_obsolete or idle_ms > CLAIM_IDLE_MS_MAX:
                incoming.claim.release()
            if idle or group.raw.commit > incoming.verified_for:
                incoming.verified.clear()
            if idle or is_obsolete:
                incoming.release_kept()
                incoming.transfer = incoming.index = 0
                incoming.used_ms = self._node.world.clock.monotonic_ms()
                await self._node.world.workers.run(incoming.stage.abandon)


@contextmanager
def _aborting_on_fault(incoming: _IncomingSnapshot) -> Iterator[None]:
    """Make a disk error or corrupt data abort the transfer instead of stopping the node."""
    try:
        yield
    except (OSError, SystemFault, NoRoom) as error:
        incoming.transfer = 0
        incoming.claim.release()
        incoming.release_kept()
        logger.warning("receiving a snapshot in %s failed: %s", incoming.stage.directory, error)
        if isinstance(error, NoRoom):
            raise
        raise CallerError(Status.INTERNAL_SERVER_ERROR, f"the snapshot cannot be stored: {error}") from None


def _is_restoring(group: RaftGroup) -> bool:
    return bool(group.raw.restoring)


def _open_replica(world: World, group_id: int, directory: str, position: tuple[int, int]) -> DataGroup:
    """Open a replica from a snapshot's files. If they are invalid, delete them and raise CorruptData."""
    try:
        data = DataGroup.open(group_id, world.files, directory)
        # Every file was verified, so the sender had dropped these after its checkpoint, and the log will do so too.
        for shard in sorted(data.store.missing):
            data.store.replace_with_empty(shard)
        if (data.applied, data.applied_term) == position and not data.store.corrupt:
            return data
        actual, corrupt = (data.applied, data.applied_term), data.store.corrupt
        data.close()
        raise CorruptData(
            f"{directory}: the snapshot should be at {position}, is at {actual}; corrupt shards: {corrupt}"
        )
    except SystemFault:
        world.files.remove_tree(directory)
        raise
