"""Slot moves, driven by the leader of the target group; docs/design/slot-moves.md describes the protocol.

Every step can be repeated: a new leader starts with a copy round, which finds the files that are already there. All
decisions are in the logs: the fence in the source's, import and readiness in the target's, the owner in meta's.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from functools import partial

from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.slot_moves.polling import IDLE_ROUND_MS
from iotdb_cluster.cluster.slot_moves.target import FETCH_WAIT_MS
from iotdb_cluster.cluster.transport import Deadline, Waits, messages
from iotdb_cluster.cluster.transport.messages import FetchProgress, MoveProgress
from iotdb_cluster.common.errors import CallerError, Moved, NotLeader, Status
from iotdb_cluster.common.limits import MOVE_FINAL_BYTES_MAX, MOVE_ROUND_BYTES, MOVE_ROUNDS_MAX
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.entries import EntryHeader, encode
from iotdb_cluster.data.moves import ImportPart, MoveReady, runs_of
from iotdb_cluster.meta import Move, commands
from iotdb_cluster.runtime.tasks import Tasks, cancel_and_wait, completes_within
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

ROUND_MS = 100
STEP_MS = 5_000  # timeout of one proposal, or of a request that waits for the disk
FENCE_CALL_MS = 20_000  # the source may have to finish a flush first
_MOVE_TASK = "slot move"
RETRY_MS = 100
FENCE_PAUSE_MS = 2_000  # minimum interval between a cancelled fence and the next one
FENCE_SPACING_MS = 100  # moves that share the bandwidth end together, and a burst of handoffs would delay clients
FETCH_MS = 5_000  # timeout of one poll of a voter's progress
GRACE_MS = 1_000  # minimum wait for voters that are slower than the majority
FINAL_GRACE_MS = 100  # the same while the slots are fenced; slow voters fetch missing files from the others afterwards
SHRINK_RATIO_MAX = 0.5  # a round that copies more than this fraction of the one before does not keep up with the writes
CHECK_MS = 50  # interval between checks for a leader change in the source group
REQUEST_TIMEOUT_MS = 1_000


class _CopyRound:
    """A copy round of a slot move, in which every voter of the target fetches the files that it lacks.

    The round succeeds when a majority that includes this node reports the same checksum.
    """

    def __init__(self, world: World, nodes: list[int], local_node: int, progress: MoveProgress) -> None:
        self._world = world
        self._nodes = nodes
        self._local_node = local_node
        self._progress = progress
        self._since_ms = world.clock.monotonic_ms()
        self._voters = {node: FetchProgress() for node in nodes}

    def record_progress(self, node: int, response: FetchProgress) -> None:
        """Record a voter's progress, and update the move's progress from the slowest voter."""
        self._voters[node] = response
        slowest = max(self._voters.values(), key=lambda voter: voter.missing - voter.fetched)
        progress, elapsed_s = self._progress, (self._world.clock.monotonic_ms() - self._since_ms) / 1000
        progress.bytes_total = slowest.bytes
        progress.bytes_done = slowest.bytes - (slowest.missing - slowest.fetched)
        progress.bytes_per_s = slowest.fetched / elapsed_s if elapsed_s > 0 else 0.0
        left = slowest.missing - slowest.fetched
        progress.left_s = left / progress.bytes_per_s if left and progress.bytes_per_s else None

    @property
    def agreed_checksum(self) -> int | None:
        """The checksum reported by a majority that includes this node, or None if there is none yet."""
        local_checksum = self._voters[self._local_node].checksum if self._local_node in self._voters else None
        matching = sum(voter.checksum == local_checksum for voter in self._voters.values())
        return local_checksum if local_checksum is not None and 2 * matching > len(self._nodes) else None

    @property
    def fenced(self) -> bool:
        """Whether the slots are fenced at the source already, by an earlier attempt of this or another leader."""
        return any(voter.fenced for voter in self._voters.values())

    @property
    def fetched_bytes(self) -> int:
        """The largest number of bytes fetched by any voter that has finished the round."""
        return max((voter.fetched for voter in self._voters.values() if voter.checksum is not None), default=0)


class SlotMoves:
    """Drives the moves to the groups that this node leads."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._running = Tasks(partial(node.tasks.record_failure, _MOVE_TASK))
        self._tasks: dict[int, asyncio.Task[None]] = {}  # by move
        self._moves: dict[int, tuple[Move, RaftGroup]] = {}  # the moves that have a task
        self._progress: dict[int, MoveProgress] = {}
        self._cancelled_ms: dict[tuple[int, int], float] = {}  # by source and target: when a move was last cancelled
        self._last_fence_ms = -1e18
        self._rounds = 0  # copy rounds started by this process
        node.calls.serve(messages.MOVES, self._handle_moves)

    # --- which moves to drive -----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Keep a task running for each slot move that this node must drive, until cancelled."""
        try:
            while True:
                self._update_tasks()
                await completes_within(
                    self._node.meta.wait_for_change(), ROUND_MS if self._node.meta.state.moves else IDLE_ROUND_MS
                )
        finally:
            await self._running.close()

    def _update_tasks(self) -> None:
        """Start the moves that this node has to drive, and stop the others."""
        driven: dict[int, tuple[Move, RaftGroup]] = {}
        for move in self._node.meta.state.moves if self._node.meta.state.bootstrapped else ():
            group = self._node.driver.groups.get(move.target)
            if group is not None and group.leads_applied:
                driven[move.id] = (move, group)
        for move_id in [move_id for move_id in self._tasks if not self._is_current(move_id, driven)]:
            self._tasks.pop(move_id).cancel()
            self._record_outcome(self._moves.pop(move_id)[0], self._progress.pop(move_id))
        for move_id, (move, group) in driven.items():
            if move_id not in self._tasks and not self._node.tasks.pause_ms(_MOVE_TASK):
                self._moves[move_id] = (move, group)
                now = self._node.world.clock.monotonic_ms()
                self._progress[move_id] = MoveProgress(move_id, move.source, move.target, len(move.slots), since_ms=now)
                self._tasks[move_id] = self._running.start(self._drive(move, group), _MOVE_TASK)

    def _is_current(self, move_id: int, driven: Mapping[int, tuple[Move, RaftGroup]]) -> bool:
        """Return whether a move's task is still running, and belongs to the replica that is open now."""
        return move_id in driven and driven[move_id][1] is self._moves[move_id][1] and not self._tasks[move_id].done()

    def _record_outcome(self, move: Move, progress: MoveProgress) -> None:
        if self._node.meta.state.move(move.id) is not None:  # leadership was lost, and another node continues
            return
        now = self._node.world.clock.monotonic_ms()
        owner = self._node.meta.state.table.owner(move.slots[0][0])[0]
        if owner == move.source:
            self._cancelled_ms[move.source, move.target] = now
        logger.info(
            "move %d ended: %d slots of group %d, %d bytes, now owned by group %d, after %.0f ms",
            move.id,
            len(move.slots),
            move.source,
            progress.bytes_total,
            owner,
            now - progress.since_ms,
        )

    # --- one move -----------------------------------------------------------------------------------------------------

    async def _drive(self, move: Move, group: RaftGroup) -> None:
        """Drive a move, retrying failed steps, until the meta group has decided it or leadership is lost."""
        progress = self._progress[move.id]
        name = _transfer_name(move)
        may_be_fenced = False
        while self._node.meta.state.move(move.id) is not None and group.leads:
            pause_ms: float = RETRY_MS
            try:
                await self._attempt(move, group, progress)
            except CallerError as error:
                logger.info("move %d will retry: %s", move.id, error.message)
                progress.waits_for = error.message
                progress.bytes_per_s = 0.0
                progress.left_s = None
                pause_ms = self._node.copy_failures.record(name, error, RETRY_MS, lambda: move.id in self._tasks)
                may_be_fenced |= progress.phase != "copying"
                if isinstance(error, NotLeader) and error.leader:
                    self._node.leaders.add_hints({move.source: error.leader})
                elif error.code in (Status.NO_LEADER, Status.NO_CONNECTION, Status.TIME_OUT):
                    self._node.leaders.skip_guess(move.source)
            await asyncio.sleep((RETRY_MS if may_be_fenced else pause_ms) / 1000)  # clients wait during a fence

    async def _attempt(self, move: Move, group: RaftGroup, progress: MoveProgress) -> None:
        if not self._is_ready(move):
            if not await self._copy(move, group, progress):
                return
            await self._wait_before_fence(move)
            if not await self._hand_over(move, group, progress):
                return
        progress.phase = "decision"
        await self._require_files(move, group)
        await self._decide(move, "receiver")
        progress.waits_for = ""

    def _is_ready(self, move: Move) -> bool:
        """Return whether an earlier attempt has logged READY for the move, so the meta group may complete it.

        The staged files must then be left unchanged: while a voter fetches files again, its copy is incomplete.
        """
        imported = self._node.machines[move.target].data.imports().get(move.id)
        return imported is not None and imported.ready is not None

    async def _require_files(self, move: Move, group: RaftGroup) -> None:
        """Raise CallerError unless a majority of the target's voters has the files of the move's READY log entry.

        READY may come from an attempt that timed out, or from the previous leader, and may have been committed after
        new rounds had begun. If that has left a majority without the files, the move is cancelled.
        """
        imported = self._node.machines[move.target].data.imports().get(move.id)
        ready = None if imported is None else imported.ready
        request = messages.StagedMove(move.target, move.id, group.applied)

        async def has_files(node: int) -> bool | None:
            try:
                staged = await self._node.send(node, messages.MOVE_STAGED, request, STEP_MS)
            except CallerError as error:
                logger.info("move %d: cannot check the staged files of node %d: %s", move.id, node, error.message)
                return None
            return ready is not None and staged == ready

        nodes = group.voter_nodes()
        checks = [asyncio.get_running_loop().create_task(has_files(node)) for node in nodes]
        outcomes: list[bool | None] = []
        try:
            for completed in asyncio.as_completed(checks):
                outcomes.append(await completed)
                if 2 * outcomes.count(True) > len(nodes):
                    return
        finally:
            await cancel_and_wait(*checks)
        if 2 * outcomes.count(False) >= len(nodes):  # clients need not wait for the fence to time out
            await self._decide(move, "giver")
        raise CallerError(
            Status.PARTITION_NOT_READY,
            f"only {outcomes.count(True)} of {len(nodes)} voters have the files: the slots will stay with the source",
        )

    async def _hand_over(self, move: Move, group: RaftGroup, progress: MoveProgress) -> bool:
        """Fence the slots, import their schema, copy the last files and log READY.

        Returns False if the meta group has decided the move in the meantime.
        """
        progress.phase = "fenced: schema and request ids"
        clock, steps = self._node.world.clock, Waits()
        began_ms = clock.monotonic_ms()
        request = messages.FenceRequest(move.source, move.id, runs_of(move.slots))
        try:
            await self._node.send(self._node.leaders.guess(move.source), messages.MOVE_FENCE, request, FENCE_CALL_MS)
        except Moved:  # the move was decided; this node will learn it from meta's log
            return False
        fenced_ms = clock.monotonic_ms()
        steps.add("the fence", fenced_ms - began_ms)
        await self._import(move)
        imported_ms = clock.monotonic_ms()
        steps.add("schema and request ids", imported_ms - fenced_ms)
        progress.phase = "fenced: last files"
        final_round = await self._run_round(move, group, progress, final=True)
        await self._propose(move.target, MoveReady(move.id, final_round.agreed_checksum or 0))
        steps.add("the last files", clock.monotonic_ms() - imported_ms)
        logger.info("move %d is ready, %.0f ms after its fence: %s", move.id, clock.monotonic_ms() - fenced_ms, steps)
        return True

    async def _copy(self, move: Move, group: RaftGroup, progress: MoveProgress) -> bool:
        """Run copy rounds until little data remains. Return True if the slots may be fenced now.

        If the rounds cannot keep up with the writes, cancel the move and return False.
        """
        fetched, throttle_level = 0, 0
        for round_number in range(1, MOVE_ROUNDS_MAX + 1):
            progress.phase, progress.round = "copying", round_number
            fetched_before, round_ = (
                fetched,
                await self._run_round(move, group, progress, final=False, throttle_level=throttle_level),
            )
            fetched, progress.waits_for = round_.fetched_bytes, ""
            if fetched < MOVE_ROUND_BYTES or round_.fenced:
                return True
            # Only a large round is progress: every attempt of a move that fails at its fence has a small one.
            self._node.copy_failures.clear(_transfer_name(move))
            throttle_level += round_number > 1 and fetched > SHRINK_RATIO_MAX * fetched_before
        if fetched <= MOVE_FINAL_BYTES_MAX:
            return True
        logger.warning("move %d: round %d still copied %d bytes: cancelling", move.id, MOVE_ROUNDS_MAX, fetched)
        await self._decide(move, "giver")
        return False

    async def _wait_before_fence(self, move: Move) -> None:
        """Space out the fences of concurrent moves, and let clients that a cancelled move has blocked make progress."""
        now = self._node.world.clock.monotonic_ms()
        self._last_fence_ms = max(now, self._last_fence_ms + FENCE_SPACING_MS)
        due_ms = max(self._last_fence_ms, self._cancelled_ms.get((move.source, move.target), -1e18) + FENCE_PAUSE_MS)
        if due_ms > now:
            await asyncio.sleep((due_ms - now) / 1000)

    async def _decide(self, move: Move, to: str) -> None:
        await self._node.meta.propose(commands.EndMove(move.id, to), self._node.deadline(STEP_MS))

    async def _propose(self, group_id: int, body: ImportPart | MoveReady) -> None:
        entry = encode(EntryHeader(NO_REQUEST), body)
        await self._node.proposals.propose_when_ready(lambda: group_id, entry, self._node.deadline(STEP_MS))

    async def _import(self, move: Move) -> None:
        """Fetch the schema and request ids of the moving slots, and append them to the target's log in parts."""
        export, part, parts = 0, 0, 1
        while part < parts:
            request = messages.ExportRequest(move.source, move.id, part)
            deadline = self._node.deadline(STEP_MS)
            response = await self._node.send_to_leader(move.source, messages.MOVE_EXPORT, request, deadline)
            if part and response.export != export:  # the source has another leader, whose export differs: start over
                part = 0
                continue
            export, parts = response.export, response.parts
            data = bytes(response.buffers[0])
            await self._propose(move.target, ImportPart(move.id, tuple(response.slots), export, part, parts, data))
            part += 1

    # --- a round ------------------------------------------------------------------------------------------------------

    async def _run_round(
        self, move: Move, group: RaftGroup, progress: MoveProgress, *, final: bool, throttle_level: int = 0
    ) -> _CopyRound:
        """Make all voters fetch from the source's leader until a majority is done. Raises CallerError on failure.

        Slower voters get as much time again as the majority took, and at least `GRACE_MS`.
        """
        nodes, source = sorted(group.voter_nodes()), self._node.leaders.guess(move.source)
        round_ = _CopyRound(self._node.world, nodes, self._node.id, progress)
        self._rounds += 1
        fetch_round = messages.FetchRound(
            move.id, group.raw.term, self._rounds, move.source, source, final, throttle_level
        )
        request = messages.FetchMove(move.target, runs_of(move.slots), fetch_round)
        began_ms, until_ms = self._node.world.clock.monotonic_ms(), float("inf")
        loop = asyncio.get_running_loop()
        fetching = {loop.create_task(self._poll_voter(node, request, round_)) for node in nodes}
        failure: CallerError | None = None
        pending: set[asyncio.Task[None]] = fetching
        try:
            while pending and self._node.world.clock.monotonic_ms() < until_ms:
                done, pending = await asyncio.wait(
                    pending, timeout=CHECK_MS / 1000, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done:
                    error = task.exception()
                    if error is not None and not isinstance(error, CallerError):
                        raise error
                    failure = error or failure
                now = self._node.world.clock.monotonic_ms()
                if round_.agreed_checksum is not None:
                    fenced = final or round_.fenced
                    until_ms = min(until_ms, now + (FINAL_GRACE_MS if fenced else max(GRACE_MS, now - began_ms)))
                elif self._node.leaders.guess(move.source) != source:  # a dead leader returns no error
                    raise CallerError(Status.NO_LEADER, f"group {move.source} has another leader: retrying the round")
        finally:
            await cancel_and_wait(*fetching)
        if round_.agreed_checksum is None:
            raise failure or CallerError(
                Status.PARTITION_NOT_READY, "the voters have different files: retrying the round"
            )
        return round_

    async def _poll_voter(self, node: int, request: messages.FetchMove, round_: _CopyRound) -> None:
        """Poll one voter until its round is done."""
        while True:
            response = await self._node.send(node, messages.MOVE_FETCH, request, FETCH_MS + FETCH_WAIT_MS)
            round_.record_progress(node, response)
            if response.done:
                return

    # --- progress -----------------------------------------------------------------------------------------------------

    def progress(self) -> list[MoveProgress]:
        """Return the progress of the moves that this node drives, ordered by move id."""
        return [progress for _, progress in sorted(self._progress.items())]

    async def _handle_moves(self, _: None, __: Deadline) -> list[MoveProgress]:
        return self.progress()

    async def cluster_progress(self) -> list[MoveProgress]:
        """Return the progress of all slot moves in the cluster, ordered by move id.

        A move that no node reports is listed as waiting for the leader of its target.
        """
        by_move = {}
        for move in self._node.meta.state.moves:
            reason = f"no response from the leader of group {move.target}, which coordinates the move"
            by_move[move.id] = MoveProgress(
                move.id, move.source, move.target, len(move.slots), "waits", waits_for=reason
            )
        responses = await self._node.poll(self._node.registered, messages.MOVES, REQUEST_TIMEOUT_MS)
        by_move.update(
            {progress.move: progress for rows in responses.values() for progress in rows if progress.move in by_move}
        )
        return [progress for _, progress in sorted(by_move.items())]


def _transfer_name(move: Move) -> str:
    return f"move {move.id} from group {move.source} to group {move.target}"
