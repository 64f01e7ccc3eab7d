"""The source's side of a slot move: copies of shards, the fence and the schema export.

A fence expires quickly if the target's leader is gone. While that leader confirms that it is driving the move, the
fence may last longer, and each time that is not enough, the next one gets twice as long. Moves therefore finish on
slow disks.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from iotdb_cluster.cluster.maintenance import Checkpointer
from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import NodeContext, ReplicaComparison, leader_replica
from iotdb_cluster.cluster.slot_moves.file_copy import CopyServer
from iotdb_cluster.cluster.slot_moves.polling import next_round
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import (
    FENCE_MS_FIRST,
    FENCE_MS_INHERITED,
    FENCE_MS_MAX,
    FENCE_SILENCE_MS_MAX,
    THROTTLE_MS_FIRST,
    THROTTLE_MS_MAX,
)
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.entries import EntryHeader, encode
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import Fence, ImportPart, slots_in
from iotdb_cluster.data.outcomes import NotReady
from iotdb_cluster.meta import Move, commands
from iotdb_cluster.storage import PinnedShard, ShardId

logger = logging.getLogger(__name__)

PAUSE_UPDATE_MS = 1_000  # interval between updates of the shards that are excluded from compaction
ROUND_MS = 50
FLUSH_MS = 500  # minimum interval between flushes for a move, since each voter of the target requests one
PROPOSE_MS = 5_000
THROTTLE_IDLE_MS_MAX = 120_000  # a move without a further round for this long no longer delays writes
CONFIRM_MS = 300  # interval between requests to the target's leader
END_MS = 5_000


@dataclass(slots=True)
class _FenceTimer:
    began_ms: float
    confirmed_ms: float
    inherited: bool  # from an earlier leader of the source
    confirming: bool = False
    cancelling: bool = False
    expired: bool = False


class FenceTimeouts:
    """The timeouts of the fences in the groups that this node leads."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._timers: dict[int, _FenceTimer] = {}  # by move
        self._terms: dict[int, int] = {}  # by group that this node leads: its term at the previous check
        self._scale = 1.0  # multiplies the timeouts; reset when the membership change ends

    def check(self, moves: Iterable[Move]) -> None:
        """Extend or cancel the fences of the running moves. Call this many times a second while there are any."""
        node, now = self._node, self._node.world.clock.monotonic_ms()
        terms = {group.id: group.raw.term for group in node.driver.groups.values() if group.id and group.leads}
        timers, self._timers = self._timers, {}
        for move in moves:
            if move.source in terms and node.machines[move.source].data.fenced(move.id):
                inherited = self._terms.get(move.source) != terms[move.source]
                timer = self._timers[move.id] = timers.get(move.id) or _FenceTimer(now, now, inherited)
                self._check_fence(move, timer, now)
        self._terms = terms
        if node.meta.state.change is None:
            self._scale = 1.0

    def _check_fence(self, move: Move, timer: _FenceTimer, now: float) -> None:
        age_ms, silence_ms = now - timer.began_ms, now - timer.confirmed_ms
        age_ms_max = (
            FENCE_MS_INHERITED if timer.inherited else self._scale * self._node.calls.patience_ms(FENCE_MS_FIRST)
        )
        silence_ms_max = self._node.calls.patience_ms(self._scale * FENCE_SILENCE_MS_MAX)
        if not timer.expired and (age_ms > age_ms_max or silence_ms > silence_ms_max):
            timer.expired = True
            logger.warning("move %d: cancelling, its slots have been fenced for %.0f ms", move.id, age_ms)
            if not timer.inherited:
                self._scale = min(2 * self._scale, FENCE_MS_MAX / FENCE_MS_FIRST)
        if timer.expired and not timer.cancelling:
            timer.cancelling = True
            self._node.tasks.start(self._cancel(move, timer), "outgoing slots")
        elif not timer.expired and not timer.confirming and silence_ms > CONFIRM_MS:
            timer.confirming = True
            self._node.tasks.start(self._confirm(move, timer), "outgoing slots")

    async def _confirm(self, move: Move, timer: _FenceTimer) -> None:
        """Extend a fence if a member of the target group reports that it is driving the move."""
        node = self._node
        responses = await node.poll(
            node.leaders.members(move.target), messages.MOVES, self._scale * FENCE_SILENCE_MS_MAX / 3
        )
        if any(progress.move == move.id for rows in responses.values() for progress in rows):
            timer.confirmed_ms = node.world.clock.monotonic_ms()
        timer.confirming = False

    async def _cancel(self, move: Move, timer: _FenceTimer) -> None:
        """End a move in favor of its source, so that the slots can be read and written there again."""
        try:
            await self._node.meta.propose(commands.EndMove(move.id, "giver"), self._node.deadline(END_MS))
        except CallerError as error:  # the next check tries again
            logger.info("move %d is not cancelled yet: %s", move.id, error.message)
        finally:
            timer.cancelling = False


class MoveSource:
    """Serves the slot moves whose source group this node leads."""

    def __init__(
        self, node: NodeContext, copies: CopyServer, checkpointer: Checkpointer, comparison: ReplicaComparison
    ) -> None:
        self._node = node
        self._comparison = comparison
        self._copies = copies
        self._checkpointer = checkpointer
        self._flushed_ms: dict[int, float] = {}  # by move
        self._exports: dict[int, list[ImportPart]] = {}
        self._fences = FenceTimeouts(node)
        self._paused_moves: set[int] = set()  # the moves whose shards are excluded from compaction
        self._paused_ms = 0.0  # when that set was last updated
        self._throttled: dict[int, tuple[float, float]] = {}  # by move: (delay of its slots' writes, when it was set)
        node.calls.serve(messages.MOVE_OPEN, self._handle_open)
        node.calls.serve(messages.MOVE_FENCE, self._handle_fence)
        node.calls.serve(messages.MOVE_EXPORT, self._handle_export)

    # --- periodic work ------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Pause compaction, throttle writes and time out fences for outgoing moves, until cancelled."""
        while True:
            await next_round(self._node, ROUND_MS)
            self._run_once()

    def _run_once(self) -> None:
        moves = {move.id: move for move in self._node.meta.state.moves} if self._node.meta.state.bootstrapped else {}
        for by_move in (self._flushed_ms, self._exports, self._throttled):
            for ended in [move for move in by_move if move not in moves]:
                del by_move[ended]
        now = self._node.world.clock.monotonic_ms()
        if self._paused_moves != set(moves) or now - self._paused_ms > PAUSE_UPDATE_MS:
            self._paused_moves, self._paused_ms = set(moves), now
            self._stop_compaction([(move.source, {slot for slot, _ in move.slots}) for move in moves.values()])
        self._fences.check(moves.values())
        self._delay_writes(moves, now)

    def _stop_compaction(self, moves: Sequence[tuple[int, set[int]]]) -> None:
        """Exclude moving shards from compaction, because each rewritten file would have to be copied again.

        Going through all shards takes time, so shards opened in the meantime are only included the next time.
        """
        for group_id, machine in self._node.machines.items():
            slots = {slot for source, move_slots in moves if source == group_id for slot in move_slots}
            if slots or machine.data.store.compaction_paused:
                machine.data.store.compaction_paused = set(machine.data.shards_in(slots))

    def _delay_writes(self, moves: Mapping[int, Move], now: float) -> None:
        """Throttle writes to slots whose copy rounds cannot keep up, until the move is fenced, ends or goes idle."""
        for group_id, machine in self._node.machines.items():
            delays_ms: dict[int, float] = {}
            for move, (delay_ms, since_ms) in self._throttled.items():
                active = moves[move].source == group_id and now - since_ms < THROTTLE_IDLE_MS_MAX
                if active and not machine.data.fenced(move):
                    delays_ms.update((slot, delay_ms) for slot, _ in moves[move].slots)
            if delays_ms or machine.write_delays_ms:
                machine.write_delays_ms = delays_ms

    # --- served to the target -----------------------------------------------------------------------------------------

    async def _handle_open(self, request: messages.OpenMove, _: Deadline) -> messages.MovedShards:
        """Offer the shards of a move's slots for copying: their current files or, if `final`, those at the fence."""
        group = leader_replica(self._node.driver, request.group)
        data = self._node.machines[group.id].data
        move, final = request.move, request.final
        slots = slots_in(data.fenced(move) if final else tuple(request.slots))
        if final and not slots:
            raise NotReady(f"group {group.id} has no fenced slots for move {move}")
        await self._comparison.confirm(group.id, data.shards_in(slots), needs_majority=True)  # all replicas drop them
        now = self._node.world.clock.monotonic_ms()
        if not request.slower or self._node.meta.state.move(move) is None:
            self._throttled.pop(move, None)
        else:
            delay_ms = min(THROTTLE_MS_MAX, THROTTLE_MS_FIRST * 2 ** (request.slower - 1))
            if self._throttled.get(move, (0.0, 0.0))[0] != delay_ms:
                logger.info(
                    "move %d: copy rounds are not shrinking, delaying writes to its slots by %.0f ms", move, delay_ms
                )
            self._throttled[move] = (delay_ms, now)
        due = now - self._flushed_ms.get(move, -1e18) >= FLUSH_MS
        if final or due or any(map(data.store.uses_shared_files, data.shards_in(slots))):
            self._flushed_ms[move] = now
            if not await self._checkpointer.flush_shards(group.id, data.shards_in(slots)):
                raise _disk_full(group)
        group = leader_replica(self._node.driver, request.group)
        data = self._node.machines[group.id].data  # a snapshot may have replaced it during the flush
        try:
            epochs, shards = self._pin_shards(data, move, slots, final)
        except CorruptData as error:
            raise CallerError(Status.PARTITION_NOT_READY, f"group {group.id}: a shard is corrupt: {error}") from None
        copy = self._copies.share_shards(shards)
        names = [(pinned.name, epoch) for (_, pinned), epoch in zip(shards, epochs, strict=True)]
        return messages.MovedShards(
            copy=copy.copy, files=copy.files, buffers=copy.buffers, shards=names, fenced=bool(data.fenced(move))
        )

    async def _handle_fence(self, request: messages.FenceRequest, deadline: Deadline) -> None:
        """Fence the slots of a move and flush their data. Idempotent; raises Moved if the move was decided."""
        group = leader_replica(self._node.driver, request.group)
        move, slots = request.move, tuple(request.slots)
        entry = encode(EntryHeader(NO_REQUEST), Fence(move, slots, move))

        async def fence() -> None:
            deadline.check(f"fencing move {move}")
            await self._node.proposals.propose_when_ready(lambda: group.id, entry, deadline.within(PROPOSE_MS))

        shards = self._node.machines[group.id].data.shards_in(slots_in(slots))
        if not await self._checkpointer.fence_shards(group.id, shards, fence):
            raise _disk_full(group)

    def _pin_shards(
        self, data: DataGroup, move: int, slots: dict[int, int], final: bool
    ) -> tuple[list[int], list[tuple[ShardId, PinnedShard]]]:
        """Pin the files of a move's shards. Return the epoch that each shard will get, and the pinned shards."""
        shards = data.shards_in(slots)
        if final:
            fenced = data.pin_fenced(move)
            return [epoch for _, epoch in fenced], [
                (shard, files) for shard, (files, _) in zip(shards, fenced, strict=True)
            ]
        pinned_shards: list[tuple[ShardId, PinnedShard]] = []
        try:
            for shard in shards:
                if data.store.uses_shared_files(shard):
                    raise NotReady(f"shard {shard} has no files of its own yet")
                pinned_shards.append((shard, data.store.pin_files(shard)))
        except CorruptData, NotReady:
            for _, pinned in pinned_shards:
                pinned.release()
            raise
        return [0] * len(pinned_shards), pinned_shards

    async def _handle_export(self, request: messages.ExportRequest, _: Deadline) -> messages.ExportedPart:
        """Return one part of the moving slots' schema and request ids, for the target's log."""
        data = self._node.machines[leader_replica(self._node.driver, request.group).id].data
        parts = self._exports.get(request.move)
        if parts is None or request.part == 0:
            export = data.export(request.move)
            parts = self._exports[request.move] = await self._node.world.workers.run(export.parts)
        if request.part >= len(parts):
            raise CallerError(
                Status.ILLEGAL_PARAMETER, f"move {request.move} has {len(parts)} parts, not {request.part}"
            )
        part = parts[request.part]
        return messages.ExportedPart(slots=part.slots, export=part.export, parts=part.parts, buffers=[part.data])


def _disk_full(group: RaftGroup) -> CallerError:
    return CallerError(Status.WRITE_PROCESS_REJECT, f"group {group.id}: not enough disk space for a flush")
