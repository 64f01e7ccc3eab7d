"""Carries out FULL MERGE, after which no file of any node has a deleted value. See docs/design/erasure.md."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Callable

from iotdb_cluster.cluster.maintenance.checkpoints import CATCH_UP_MS_MAX, DISK_FULL_PAUSE_MS, Checkpointer
from iotdb_cluster.cluster.replicas import MetaMachine, NodeContext, wait_until_current
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import ERASURE_STATUS, ErasureStatus
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.meta import commands
from iotdb_cluster.query.requests import MergeInfo
from iotdb_cluster.storage import MergeRequest

logger = logging.getLogger(__name__)

POLL_MS = 1_000  # a node that does not respond within this time counts as unreachable
UNREACHABLE_PAUSE_MS = 5_000  # before such a node is asked again, because compaction waits meanwhile
DONE = "done"
_PINNED = "waiting-for-other-replicas"
_STARTING = "waiting"

_Steps = AsyncGenerator[str]  # yields what it is waiting for, as SHOW MERGE displays it


class Erasure:
    """This node's part of the FULL MERGE that the meta state has pending. Compaction calls `advance` in each round.

    No progress is stored: after a restart, or if the node may have received files, it begins again.
    """

    def __init__(
        self, node: NodeContext, meta: MetaMachine, checkpoints: Checkpointer, wake_up: Callable[[], None]
    ) -> None:
        self._node = node
        self._meta = meta
        self._checkpoints = checkpoints
        self._wake_up = wake_up
        self._steps: _Steps | None = None
        self._inputs: object = None  # `_current_inputs` when the steps began
        self._stage = _STARTING
        self._peer_stages: dict[int, str] = {}  # of the unfinished nodes, while this one waits for them
        self._next_poll = node.deadline(0)
        self._since_ms = 0
        node.calls.serve(ERASURE_STATUS, self._serve_status)
        node.exit_stack.push_async_callback(self._close_steps)

    @property
    def is_pending(self) -> bool:
        return bool(self._node.meta.state.pending_erasure)

    def _current_inputs(self) -> object:
        """Return a value that changes with each request, and whenever files can have come from another node."""
        node, state = self._node, self._node.meta.state
        replicas = {
            group_id: (machine.data.instance_id, machine.data.store.repairs_finished, machine.candidate is None)
            for group_id, machine in node.machines.items()
        }
        return state.pending_erasure, state.table.dump(), bool(state.moves), replicas

    def _current_stage(self) -> str:
        return self._stage if self._inputs == self._current_inputs() else _STARTING

    async def _close_steps(self) -> None:
        steps, self._steps, self._inputs = self._steps, None, None
        if steps is not None:
            await steps.aclose()

    async def advance(self) -> None:
        """Do whatever needs no further waiting. Raises SystemFault or OSError if the disk fails."""
        if not self.is_pending:
            await self._close_steps()
            return
        if self._steps is None or self._inputs != self._current_inputs():
            await self._close_steps()
            self._steps, self._inputs = self._run(), self._current_inputs()
            self._stage, self._peer_stages, self._since_ms = _STARTING, {}, self._node.world.clock.wall_ms()
        steps, self._steps = self._steps, None  # a node that stops meanwhile must not close a running generator
        self._stage = await anext(steps, DONE)
        self._steps = steps
        if self._current_stage() in (DONE, _PINNED) and self._next_poll.passed:
            await self._end_if_all_are_done()

    async def _run(self) -> _Steps:
        for steps in (self._catch_up, self._merge_files, self._rewrite_log):
            async for stage in steps():
                yield stage
        await self._remove_old_checkpoints()

    # --- the steps ----------------------------------------------------------------------------------------------------

    async def _catch_up(self) -> _Steps:
        """Wait until this node has applied all deletes, and has forgotten the statements that are final."""
        node = self._node
        while node.meta.state.moves:
            yield "waiting-for-slot-moves"
        state = node.meta.state
        databases = (*state.registry.select(None, dropping=True, hidden=True), *state.registry.all_set_aside())
        dropped_ids = [database.id for database in databases if database.dropping]
        while any(map(node.meta.state.registry.by_id, dropped_ids)):
            yield "waiting-for-drops"
        while not await self._has_caught_up():
            yield "waiting-for-the-log"
        for machine in list(node.machines.values()):
            while self._remembers_final_statements(machine.data):
                yield "waiting-for-ended-undos"
        while not await self._checkpoints.undo_copies.remove_ended():
            yield "waiting-for-ended-undos"

    async def _has_caught_up(self) -> bool:
        node = self._node
        try:
            await wait_until_current(node.driver, [0, *node.machines], node.patient_deadline(CATCH_UP_MS_MAX))
        except CallerError as error:
            logger.debug("FULL MERGE waits for this node's replicas: %s", error.message)
            return False
        return True

    def _remembers_final_statements(self, data: DataGroup) -> bool:
        state = self._node.meta.state
        in_ledgers = (undo for schema in data.schemas().values() for undo in schema.ledger.steps)
        records = {undo: state.undo.by_id(undo) for undo in (*in_ledgers, *data.watches.undos())}
        return any(undo < state.pending_erasure and record is None for undo, record in records.items())

    async def _merge_files(self) -> _Steps:
        machines = dict(self._node.machines)
        for group_id, machine in machines.items():
            async for stage in self._checkpoint(group_id):
                yield stage
            machine.data.store.compaction.request_merge(MergeRequest.FULL)
        for machine in machines.values():
            store = machine.data.store
            while store.corrupt or store.compaction.pending_merges():
                yield "waiting-for-repairs" if store.corrupt else "merging"
            while store.has_garbage or machine.replaced or machine.candidate is not None:
                yield "waiting-for-readers"

    async def _checkpoint(self, group_id: int) -> _Steps:
        while not await self._checkpoints.checkpoint(group_id):
            retry = self._node.deadline(DISK_FULL_PAUSE_MS)
            while not retry.passed:
                yield "waiting-for-disk-space"

    async def _rewrite_log(self) -> _Steps:
        """Have all present segments zeroed. Entries that a member lacks are kept, which saves it a snapshot."""
        log = self._node.log
        log.mark_segments_stale()
        while log.has_stale_segments:  # again if a busy log has had to reuse one
            while log.writes_to_stale_segment:
                log.probe()
                yield "rewriting-the-log"
            async for stage in self._checkpoint_whole_log():
                yield stage
            while log.has_stale_segments and not log.writes_to_stale_segment:
                log.probe()
                yield _PINNED if log.pins_stale_segment() else "rewriting-the-log"

    async def _checkpoint_whole_log(self) -> _Steps:
        """Have each group publish a checkpoint with all entries that are in the log now."""
        node = self._node
        ends = {group.id: group.log.last_index() for group in node.driver.groups.values()}
        for group_id, machine in list(node.machines.items()):
            while machine.data.published < (end := self._within_log(group_id, ends)):
                if machine.data.store.corrupt or machine.data.store.is_repairing:
                    yield "waiting-for-repairs"
                elif machine.data.applied < end:
                    yield "waiting-for-the-log"
                else:
                    async for stage in self._checkpoint(group_id):
                        yield stage
                    if machine.data.published < end:  # a repair has held it back
                        yield "waiting-for-repairs"
        while self._meta.checkpointed < self._within_log(0, ends):
            self._meta.checkpoint_requested |= self._meta.index > self._meta.checkpointed
            yield "rewriting-the-log"

    def _within_log(self, group_id: int, ends: dict[int, int]) -> int:
        """Return an earlier end of a group's log, unless a new leader has shortened the log since."""
        group = self._node.driver.groups.get(group_id)
        return 0 if group is None else min(ends.get(group_id, 0), group.log.last_index())

    async def _remove_old_checkpoints(self) -> None:
        """Remove the meta group's older checkpoints, and make the removal of other checkpoints and copies durable."""
        files, workers = self._node.world.files, self._node.world.workers

        def sync(directory: str) -> None:
            if files.exists(directory):
                files.sync_directory(directory)

        await workers.run(self._meta.remove_older_checkpoints, self._meta.checkpointed)
        await workers.run(sync, self._checkpoints.undo_copies.path)
        for group_id in list(self._node.machines):
            await self._checkpoints.run_between_flushes(group_id, lambda data: sync(data.directory))

    # --- all nodes ----------------------------------------------------------------------------------------------------

    async def _serve_status(self, _: None, deadline: Deadline) -> ErasureStatus:
        await self._node.meta.barrier(deadline)
        status = ErasureStatus(self._node.meta.state.pending_erasure, self._current_stage())
        if status.stage == _STARTING:
            self._wake_up()
        return status

    async def _end_if_all_are_done(self) -> None:
        node, request = self._node, self._node.meta.state.pending_erasure
        others = [member for member in node.registered if member != node.id]
        responses = await node.poll(others, ERASURE_STATUS, POLL_MS)
        self._next_poll = node.deadline(UNREACHABLE_PAUSE_MS if len(responses) < len(others) else 0)
        stages = dict.fromkeys(others, "unreachable")
        stages |= {peer: status.stage if status.request == request else _STARTING for peer, status in responses.items()}
        self._peer_stages = {peer: stage for peer, stage in stages.items() if stage != DONE}
        if not self._peer_stages and self._current_stage() == DONE:
            try:
                await node.meta.propose(commands.EndErasure(request), node.patient_deadline(POLL_MS))
            except CallerError as error:
                logger.debug("the end of FULL MERGE is not recorded yet: %s", error.message)

    def tasks(self) -> list[MergeInfo]:
        """Return the rows of SHOW MERGE. There is at least one until all nodes are done."""
        if not self.is_pending:
            return []
        node, stage = self._node, self._current_stage()
        stages = {node.id: stage, **(self._peer_stages if stage in (DONE, _PINNED) else {})}
        since_ms = self._since_ms if self._inputs is not None else node.world.clock.wall_ms()
        return [MergeInfo("root", f"node-{member}-{text}", since_ms, "0%") for member, text in stages.items()]
