"""Sends and receives snapshots of data groups, for members that need entries which the log has dropped.

Raft's snapshot message has only a log position and the members. Before sending it, the leader streams the files: it
offers a list (path, size, checksum), sends the missing data in pieces of at most 4 MiB with a CRC each, a few at a
time, and sends a finish request. The member then verifies and syncs every file, and opens a replica from them. Only
then is the message sent; a member that lacks the files drops it. The driver writes the `Install` record, which makes
the staged directory the live one, and the opened replica replaces the old one.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

import crc32c

from iotdb_cluster.cluster.multiraft import Channel, Group
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.data_replica import DataMachine
from iotdb_cluster.cluster.replicas.staging import Stage, Wanted, reopen_stage
from iotdb_cluster.cluster.transport import Answer, Deadline, Method, Pacer, Question, messages
from iotdb_cluster.common.errors import CallerError, CorruptData, Status, SystemFault
from iotdb_cluster.common.limits import SNAPSHOT_PIECE_BYTES, SNAPSHOT_PIECES_IN_FLIGHT, SNAPSHOTS_SENT_MAX
from iotdb_cluster.data.copies import CopiedFile, GroupCopy
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.raft import Message, Snapshot
from iotdb_cluster.runtime.tasks import cancelled, shielded
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)
T = TypeVar("T")

CALL_MS = 30_000
VERIFY_MS = 300_000  # timeout of an offer or finish request, which may read all staged files
RETRY_MS = 1_000  # pause after a failed transfer
SWEEP_MS = 5_000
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
        self, node: NodeContext, take: Callable[[int, bool, int], Awaitable[tuple[Snapshot, GroupCopy]]]
    ) -> None:
        self._node = node
        self._take = take
        self._timeout_s = node.settings.catch_up_timeout_ms / 1000
        self._pacer = Pacer(node.world.clock)
        self._progress: dict[tuple[int, int], SnapshotProgress] = {}  # by group and node
        self._tasks: dict[tuple[int, int], asyncio.Task[None]] = {}  # by group and member
        self._takings: set[asyncio.Future[tuple[Snapshot, GroupCopy]]] = set()
        self._slots = asyncio.Semaphore(SNAPSHOTS_SENT_MAX)

    def send(self, group: Group, message: Message) -> None:
        """Start the transfer for a Raft snapshot message. Its result is reported to the driver."""
        key = (group.id, message.to)
        before = self._tasks.pop(key, None)
        if before is not None:
            before.cancel()
        task = self._tasks[key] = asyncio.get_running_loop().create_task(self._run(group, message))
        task.add_done_callback(lambda ended: self._ended(key, ended))

    def _ended(self, key: tuple[int, int], task: asyncio.Task[None]) -> None:
        if self._tasks.get(key) is task:
            del self._tasks[key]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._node.fault(error)

    def forget(self, number: int) -> None:
        """Cancel the snapshot transfers of a group that was closed on this node."""
        for key in [key for key in self._tasks if key[0] == number]:
            self._tasks.pop(key).cancel()

    async def close(self) -> None:
        await cancelled(*self._tasks.values())
        await cancelled(*self._takings)

    async def _run(self, group: Group, message: Message) -> None:
        async with self._slots:
            sent = await self._send(group, message)
        if sent is None:
            await asyncio.sleep(RETRY_MS / 1000)
            self._node.driver.snapshot_failed(group, message.to)
        elif _leads(group, message):
            self._node.driver.deliver_snapshot(group, replace(message, snapshot=sent))

    async def _send(self, group: Group, message: Message) -> Snapshot | None:
        """Transfer a snapshot's files to a member. Return the snapshot, or None if the transfer failed."""
        node = group.nodes.get(message.to, 0)
        copy: GroupCopy | None = None
        try:
            snapshot, copy = await self._take_copy(group.id, message.to)
            size = sum(file.size for file in copy.files)
            logger.info("group %d: sending snapshot %d to node %d: %d bytes", group.id, snapshot.index, node, size)
            transfer = _Transfer(group, message, node, snapshot, self._node.world.random.getrandbits(63))
            progress = SnapshotProgress(
                group.id, node, snapshot.index, 0, 0, size, self._node.world.clock.monotonic_ms()
            )
            self._progress[group.id, node] = progress
            async with asyncio.timeout(self._timeout_s):
                await self._transfer(transfer, copy, progress)
            logger.info("group %d: node %d has snapshot %d", group.id, node, snapshot.index)
        except (CallerError, CorruptData, OSError) as error:
            reason = str(error) or f"timed out after {self._timeout_s:.0f} s; the next attempt resumes the transfer"
            logger.warning("group %d: sending a snapshot to node %d failed: %s", group.id, node, reason)
            return None
        finally:
            self._progress.pop((group.id, node), None)
            if copy is not None:
                copy.release()
        return snapshot

    async def _take_copy(self, number: int, member: int) -> tuple[Snapshot, GroupCopy]:
        """Pin a group's checkpoint for sending.

        Pinning may flush, so it is shielded from cancellation. If the caller is cancelled, the files are released as
        soon as they are pinned.
        """
        taking = asyncio.ensure_future(self._take(number, False, member))
        self._takings.add(taking)
        taking.add_done_callback(self._takings.discard)
        try:
            return await shielded(taking)
        except asyncio.CancelledError:
            taking.add_done_callback(self._release)
            raise

    def _release(self, taking: asyncio.Future[tuple[Snapshot, GroupCopy]]) -> None:
        if taking.cancelled():
            return
        error = taking.exception()
        if error is None:
            taking.result()[1].release()
        elif not isinstance(error, CallerError | CorruptData):
            self._node.fault(error)

    def progress(self) -> list[SnapshotProgress]:
        """Return the progress of each running snapshot transfer."""
        return [self._progress[key] for key in sorted(self._progress)]

    async def _transfer(self, transfer: _Transfer, copy: GroupCopy, progress: SnapshotProgress) -> None:
        node, listed = self._node, [(file.path, file.size, file.crc32c) for file in copy.files]
        offer = messages.SnapshotOffer(**transfer.head(), files=listed)
        answer = await self._call(transfer, messages.SNAPSHOT_OFFER, offer, VERIFY_MS)
        if not answer.wanted:
            return
        in_flight: deque[asyncio.Task[None]] = deque()
        try:
            for number, (file, here) in enumerate(zip(copy.files, answer.have, strict=True)):
                progress.done += here
                for offset in range(here, file.size, SNAPSHOT_PIECE_BYTES):
                    if len(in_flight) >= SNAPSHOT_PIECES_IN_FLIGHT:
                        await in_flight.popleft()
                    size = min(SNAPSHOT_PIECE_BYTES, file.size - offset)
                    await self._pacer.wait(size, node.settings.snapshot_bytes_per_s)
                    data = await node.world.workers.run(_read, node.world, file, offset)
                    progress.done += len(data)
                    progress.sent += len(data)
                    piece = messages.SnapshotPiece(
                        **transfer.head(), file=number, offset=offset, crc=crc32c.crc32c(data), buffers=[data]
                    )
                    sending = self._call(transfer, messages.SNAPSHOT_PIECE, piece, CALL_MS)
                    in_flight.append(asyncio.get_running_loop().create_task(sending))
            while in_flight:
                await in_flight.popleft()
        finally:
            await cancelled(*in_flight)
        # Use the snapshot message's connection to make sure that it is open. Otherwise the message would be lost.
        finish = messages.Snapshot(**transfer.head())
        await self._call(transfer, messages.SNAPSHOT_FINISH, finish, VERIFY_MS, Channel.DATA)

    async def _call(
        self,
        transfer: _Transfer,
        method: Method[Question, Answer],
        question: Question,
        timeout_ms: float,
        channel: Channel = Channel.SNAPSHOT,
    ) -> Answer:
        if not _leads(transfer.group, transfer.message):
            raise transfer.group.not_leader()
        return await self._node.calls.call(transfer.node, method, question, self._node.deadline(timeout_ms), channel)


@dataclass(frozen=True, slots=True)
class _Transfer:
    """One attempt to send a member a snapshot."""

    group: Group
    message: Message
    node: int
    snapshot: Snapshot
    number: int

    def head(self) -> dict[str, Any]:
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


def _leads(group: Group, message: Message) -> bool:
    return group.leads and group.raw.term == message.term


def _read(world: World, file: CopiedFile, offset: int) -> bytes:
    """Read one piece of a snapshot file, on a worker. Raises CorruptData if the file has been truncated."""
    data = file.read(world.files, offset, SNAPSHOT_PIECE_BYTES)
    if len(data) != min(SNAPSHOT_PIECE_BYTES, file.size - offset):
        raise CorruptData(f"{file.source or file.path}: {len(data)} bytes at {offset}, its size is {file.size}")
    return data


# --- receiving --------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Incoming:
    """The state of a snapshot that a replica is receiving. `lock` protects the staged files."""

    base: str
    stage: Stage
    used_ms: float
    transfer: int = 0
    index: int = 0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class SnapshotReceiver:
    """Receives snapshots for this node's replicas, unless they would use the reserved disk space."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._incoming: dict[int, _Incoming] = {}
        node.calls.serve(messages.SNAPSHOT_OFFER, self._offer)
        node.calls.serve(messages.SNAPSHOT_PIECE, self._piece)
        node.calls.serve(messages.SNAPSHOT_FINISH, self._finish)

    def opened(self, number: int, base: str) -> None:
        """Start accepting snapshots for a group's replica, whose directories have the prefix `base`."""
        stage = Stage(self._node.world.files, base)
        self._incoming[number] = _Incoming(base, stage, self._node.world.clock.monotonic_ms())

    async def forget(self, number: int) -> None:
        """Stop accepting snapshots for a group that was closed on this node, and delete its staged files."""
        incoming = self._incoming.pop(number, None)
        if incoming is not None:
            async with incoming.lock:
                await self._node.world.workers.run(incoming.stage.abandon)

    def _find(self, asked: messages.Snapshot) -> tuple[Group, DataMachine, _Incoming]:
        """Return the replica that a snapshot request is for.

        Raises CallerError if it is not on this node, or if the sender's term is stale.
        """
        number = asked.group
        group, incoming = self._node.driver.groups.get(number), self._incoming.get(number)
        if group is None or incoming is None:
            raise CallerError(Status.PARTITION_NOT_READY, f"this node has no replica of group {number}")
        if (group.generation, group.replica) != (asked.generation, asked.replica):
            raise CallerError(Status.PARTITION_NOT_READY, f"this node has another replica of group {number}")
        if asked.leader_term < group.raw.term:
            raise CallerError(
                Status.NO_LEADER, f"group {number} is in term {group.raw.term}, the sender led term {asked.leader_term}"
            )
        return group, self._node.machines[number], incoming

    async def _offer(self, asked: messages.SnapshotOffer, _: Deadline) -> messages.SnapshotWanted:
        incoming = self._find(asked)[2]
        async with incoming.lock:
            group, machine, _incoming = self._find(asked)
            if _restoring(group):
                raise CallerError(Status.WRITE_PROCESS_REJECT, f"group {group.id} is installing a snapshot")
            if asked.index <= group.raw.commit or machine.takes(asked.index, asked.term):
                return messages.SnapshotWanted(False)
            before = machine.drop_candidate()
            incoming.transfer, incoming.index = asked.transfer, asked.index
            incoming.used_ms = self._node.world.clock.monotonic_ms()
            wanted = [Wanted(*file) for file in asked.files]

            def begin() -> list[int]:
                if before is not None:
                    before.close()
                    reopen_stage(self._node.world.files, incoming.base, before.directory)
                have = incoming.stage.begin(wanted)
                self._check_space(incoming, sum(file.size for file in wanted) - sum(have))
                return have

            return messages.SnapshotWanted(True, await self._work(incoming, begin))

    def _check_space(self, incoming: _Incoming, missing: int) -> None:
        """Check that `missing` more bytes fit on the disk without using the reserve, or raise SystemFault."""
        free, reserve = (
            self._node.world.files.free_bytes(incoming.stage.directory),
            self._node.settings.disk_free_min_bytes,
        )
        if free - missing < reserve:
            raise SystemFault(f"{missing} bytes are needed, the disk has {free} free and keeps {reserve} in reserve")

    async def _piece(self, asked: messages.SnapshotPiece, _: Deadline) -> None:
        (data,) = asked.buffers
        incoming = self._find(asked)[2]
        async with incoming.lock:
            self._check_current(asked, incoming)

            def write() -> None:
                if crc32c.crc32c(data) != asked.crc:
                    raise CorruptData(f"a block of {len(data)} bytes does not match its checksum")
                incoming.stage.write(asked.file, asked.offset, data)

            await self._work(incoming, write)

    async def _finish(self, asked: messages.Snapshot, _: Deadline) -> None:
        """Verify and sync the files of a fully received snapshot, and open a replica from them."""
        group, machine, incoming = self._find(asked)
        index, term = asked.index, asked.term
        async with incoming.lock:
            self._check_current(asked, incoming)
            incoming.transfer = 0

            def finish() -> DataGroup:
                directory = incoming.stage.finish(index)
                return _open(self._node.world, group.id, directory, (index, term))

            data = await self._work(incoming, finish)
            if index > group.raw.commit:
                machine.received(data, term)
            else:  # the replica has caught up through the log in the meantime
                await self._work(incoming, lambda: self._discard(data))

    def _check_current(self, asked: messages.Snapshot, incoming: _Incoming) -> None:
        self._find(asked)
        if asked.transfer != incoming.transfer:
            raise CallerError(Status.WRITE_PROCESS_REJECT, "a newer transfer of this snapshot has begun")
        incoming.used_ms = self._node.world.clock.monotonic_ms()

    async def _work(self, incoming: _Incoming, work: Callable[[], T]) -> T:
        """Run `work` on a worker. A disk error or corrupt data aborts the transfer instead of stopping the node."""
        try:
            return await self._node.world.workers.run(work)
        except (OSError, SystemFault) as error:
            incoming.transfer = 0
            logger.warning("receiving a snapshot in %s failed: %s", incoming.stage.directory, error)
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"the snapshot cannot be stored: {error}") from None

    def _discard(self, data: DataGroup) -> None:
        data.close()
        self._node.world.files.remove_tree(data.directory)

    async def run(self) -> None:
        """Delete received files that are no longer useful, until cancelled."""
        while True:
            await asyncio.sleep(SWEEP_MS / 1000)
            for number, incoming in list(self._incoming.items()):
                group, machine = self._node.driver.groups.get(number), self._node.machines.get(number)
                if group is not None and machine is not None and not incoming.lock.locked():
                    await self._sweep(group, machine, incoming)

    async def _sweep(self, group: Group, machine: DataMachine, incoming: _Incoming) -> None:
        async with incoming.lock:
            if (
                machine.candidate is not None
                and not _restoring(group)
                and machine.candidate.applied <= group.raw.commit
            ):
                data = machine.drop_candidate()
                if data is not None:
                    await self._node.world.workers.run(self._discard, data)
            idle = self._node.world.clock.monotonic_ms() - incoming.used_ms > STAGE_IDLE_MS_MAX
            passed = 0 < incoming.index <= group.raw.commit
            if idle or passed:
                incoming.transfer = incoming.index = 0
                incoming.used_ms = self._node.world.clock.monotonic_ms()
                await self._node.world.workers.run(incoming.stage.abandon)


def _restoring(group: Group) -> bool:
    return bool(group.raw.restoring)


def _open(world: World, number: int, directory: str, position: tuple[int, int]) -> DataGroup:
    """Open a replica from a snapshot's files. If they are invalid, delete them and raise CorruptData."""
    try:
        data = DataGroup.open(number, world.files, directory)
        if (data.applied, data.applied_term) == position and not data.store.corrupt:
            return data
        found, corrupt = (data.applied, data.applied_term), data.store.corrupt
        data.close()
        raise CorruptData(
            f"{directory}: the snapshot should be at {position}, is at {found}; corrupt shards: {corrupt}"
        )
    except SystemFault:
        world.files.remove_tree(directory)
        raise
