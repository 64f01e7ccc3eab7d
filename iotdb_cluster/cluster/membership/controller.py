"""The membership controller: the meta group's leader carries out the steps that a membership change still needs.

The steps are a function of meta's state (`partition/plan.py`); the controller itself only records why a step is
waiting. Every step is idempotent, so the next leader of the meta group simply continues.

Slots move in batches: many empty slots at a time, but only a few that hold shards, as reported by the source group's
leader. Each source has one batch at a time, so that a fence blocks the writes of few slots at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext, leader_replica
from iotdb_cluster.cluster.transport import Deadline, NodePeers
from iotdb_cluster.cluster.transport.messages import DECOMMISSION, MOVE_LOADS, SLOTS_HELD, GroupRequest, RemovalNotice
from iotdb_cluster.cluster.transport.undo_messages import ADOPT_COPIES
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MOVE_BYTES_MAX, MOVE_EMPTY_SLOTS_MAX, MOVE_SHARDS_MAX, MOVE_UNFLUSHED_SHARDS_MAX
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.entries import EntryHeader, encode
from iotdb_cluster.data.group import DataGroup, SlotUsage
from iotdb_cluster.data.moves import Dissolve
from iotdb_cluster.meta import cluster_view, commands
from iotdb_cluster.meta.records import NodeState
from iotdb_cluster.partition.plan import (
    AddMetaMember,
    CreateGroup,
    DissolveGroup,
    EndMove,
    Finish,
    ForceGroup,
    MoveSlots,
    RemoveMetaMember,
    RemoveNode,
    ShiftGroup,
    Step,
    next_steps,
    waiting_for,
)
from iotdb_cluster.partition.view import ClusterView
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.turns import next_turn

logger = logging.getLogger(__name__)

ROUND_MS = 200
IDLE_ROUND_MS = 1_000
STEP_TIMEOUT_MS = 5_000
DECOMMISSION_MS = 2_000


async def _collect_usage(data: DataGroup) -> dict[int, SlotUsage]:
    slots: dict[int, SlotUsage] = {}
    for _step in data.collect_usage(slots):
        await next_turn()
    return slots


def next_slot_batch(slots: Sequence[int], loads: Mapping[int, tuple[int, int, int]]) -> tuple[int, ...]:
    """Return the slots to move next: many empty ones, and others by their (shards, unflushed shards, bytes)."""
    empty = [slot for slot in slots if slot not in loads]
    batch: list[int] = []
    totals = [0, 0, 0]
    limits = (MOVE_SHARDS_MAX, MOVE_UNFLUSHED_SHARDS_MAX, MOVE_BYTES_MAX)
    for slot in filter(loads.__contains__, slots):
        totals = [total + amount for total, amount in zip(totals, loads[slot], strict=True)]
        if batch and any(total > limit for total, limit in zip(totals, limits, strict=True)):
            break
        batch.append(slot)
    return tuple(sorted(empty[:MOVE_EMPTY_SLOTS_MAX] + batch))


def describe_step(step: Step) -> str:
    """Describe a membership step for the operator. Equal steps have equal descriptions."""
    match step:
        case AddMetaMember(node, voter):
            return f"add node {node} to the meta group as a {'voter' if voter else 'learner'}"
        case RemoveMetaMember(node):
            return f"remove node {node} from the meta group"
        case CreateGroup(header):
            return f"create the group of node {header}"
        case ForceGroup(group, _, dead):
            return f"continue group {group} without its dead replicas {list(dead)}"
        case ShiftGroup(group, add, remove):
            return f"change the members of group {group}: add nodes {list(add)}, remove replicas {list(remove)}"
        case MoveSlots(source, target, slots):
            return f"move {len(slots)} slots from group {source} to group {target}"
        case EndMove(move):
            return f"cancel move {move}"
        case DissolveGroup(group):
            return f"dissolve group {group}"
        case RemoveNode(node):
            return f"remove node {node}"
        case Finish(change):
            return f"finish change {change}"


class MembershipController:
    """Drives the membership change while this node leads the meta group."""

    def __init__(self, node: NodeContext, peers: NodePeers) -> None:
        self._node = node
        self._peers = peers
        self._changed = asyncio.Event()
        self._failures: dict[str, str] = {}  # by step: why the last attempt failed
        self._planned: tuple[ClusterView, list[Step]] | None = None
        node.calls.serve(SLOTS_HELD, self._serve_slot_usage)
        node.calls.serve(MOVE_LOADS, self._serve_move_loads)

    def wake(self) -> None:
        """Notify the controller that the meta state has changed."""
        self._changed.set()

    def wait_reasons(self) -> list[str]:
        """Describe the steps in progress and why any have failed. Failures are recorded only on the meta leader."""
        in_progress = (
            waiting_for(cluster_view(self._node.meta.state)) if self._node.meta.state.change is not None else []
        )
        return [*in_progress, *(f"{step}: {reason}" for step, reason in self._failures.items())]

    async def run(self) -> None:
        """Execute the steps of membership changes whenever this node leads the meta group, until cancelled."""
        while True:
            self._changed.clear()
            busy = (
                self._node.meta.leads
                and self._node.meta.state.bootstrapped
                and self._node.meta.state.change is not None
            )
            if busy:
                await self._round()
            else:
                self._failures = {}
            if await completes_within(self._changed.wait(), ROUND_MS if busy else IDLE_ROUND_MS):
                await asyncio.sleep(0.01)  # changes come in bursts

    async def _round(self) -> None:
        view = cluster_view(self._node.meta.state)
        if self._planned is None or self._planned[0] != view:
            self._planned = view, await self._node.world.workers.run(next_steps, view)
        steps = self._planned[1]
        sources = {move.source for move in view.moves}
        due: list[Step] = []
        for step in steps:
            if isinstance(step, MoveSlots):
                if step.source in sources:
                    continue
                sources.add(step.source)
            due.append(step)
        reasons = await asyncio.gather(*(self._attempt(step) for step in due))
        failures = {describe_step(step): reason for step, reason in zip(due, reasons, strict=True) if reason}
        for text, reason in failures.items():
            if self._failures.get(text) != reason:
                logger.info("membership: %s: %s", text, reason)
        self._failures = failures

    async def _attempt(self, step: Step) -> str:
        """Execute a membership step. Return why it did not complete, or "" on success."""
        try:
            return await self._execute(step)
        except CallerError as error:
            return error.message

    async def _execute(self, step: Step) -> str:
        match step:
            case AddMetaMember() | RemoveMetaMember():
                return "waiting for the meta group's leader to change its members"  # `Reconfiguration` does that
            case CreateGroup(header, members):
                # older nodes follow the ring
                placed = members if members and self._node.meta.state.cluster.supports_domains else None
                await self._propose(commands.CreateGroup(header, placed))
            case ForceGroup(group, generation, dead):
                await self._propose(commands.ForceGroup(group, generation, sorted(dead), accept_loss=False))
            case ShiftGroup(group, add, remove):
                await self._propose(commands.ShiftGroup(group, add, remove))
            case MoveSlots():
                await self._begin_move(step)
            case EndMove(move):
                await self._propose(commands.EndMove(move, "giver"))
            case DissolveGroup(group, is_available):
                await self._dissolve(group, is_available)
            case RemoveNode(node):
                if not await self._adopt_undo_copies(node):
                    return "waiting for another node to take over its copies for UNDO"
                await self._remove(node)
            case Finish(change):
                await self._propose(commands.FinishChange(change))
        if not isinstance(step, MoveSlots):
            logger.info("membership: done: %s", describe_step(step))
        return ""

    async def _propose(self, command: commands.Command) -> Any:
        return await self._node.meta.propose(command, self._deadline())

    def _deadline(self) -> Deadline:
        return self._node.deadline(STEP_TIMEOUT_MS)

    # --- slots --------------------------------------------------------------------------------------------------------

    async def _begin_move(self, step: MoveSlots) -> None:
        slots = next_slot_batch(step.slots, await self._move_loads(step.source))
        result = await self._propose(commands.BeginMove(step.source, step.target, slots))
        logger.info(
            "membership: move %s started: %d of %d slots from group %d to group %d",
            result["move"],
            len(slots),
            len(step.slots),
            step.source,
            step.target,
        )

    async def slot_usage(self, group: int) -> list[list[int]]:
        """Return [slot, shards, bytes, series, points inserted] for each non-empty slot of a group.

        The figures come from the group's leader, which counts points since it opened its replica. Raises CallerError.
        """
        return await self._node.send_to_leader(group, SLOTS_HELD, GroupRequest(group), self._deadline())

    async def _move_loads(self, group: int) -> dict[int, tuple[int, int, int]]:
        """Return (shards, unflushed shards, bytes) for each non-empty slot of a group. Raises CallerError."""
        return await self._node.send_to_leader(group, MOVE_LOADS, GroupRequest(group), self._deadline())

    async def _serve_slot_usage(self, request: GroupRequest, _: Deadline) -> list[list[int]]:
        data = self._led_data(request.group)
        return [
            [slot, usage.shards, usage.bytes, usage.series, data.inserted.get(slot, 0)]
            for slot, usage in sorted((await _collect_usage(data)).items())
        ]

    async def _serve_move_loads(self, request: GroupRequest, _: Deadline) -> dict[int, tuple[int, int, int]]:
        slots = await _collect_usage(self._led_data(request.group))
        return {slot: (usage.shards, usage.unflushed_shards, usage.bytes) for slot, usage in slots.items()}

    def _led_data(self, group: int) -> DataGroup:
        return self._node.machines[leader_replica(self._node.driver, group).id].data

    # --- removal of groups and nodes ----------------------------------------------------------------------------------

    async def _dissolve(self, group: int, is_available: bool) -> None:
        if is_available:
            entry = encode(EntryHeader(NO_REQUEST), Dissolve(self._node.meta.state.members_changed))
            await self._node.proposals.propose_when_ready(lambda: group, entry, self._deadline())
        await self._propose(commands.RemoveGroup(group))

    async def _adopt_undo_copies(self, leaver: int) -> bool:
        """Return whether a node that stays has fetched what only the leaving one has kept."""
        node, state = self._node, self._node.meta.state
        staying = [member.id for member in state.nodes if member.state is NodeState.NORMAL]
        if not len(state.undo) or not staying or (record := state.node(leaver)) is None or record.dead:
            return True
        return await node.send(node.id if node.id in staying else staying[0], ADOPT_COPIES, leaver, STEP_TIMEOUT_MS)

    async def _remove(self, node: int) -> None:
        record = self._node.meta.state.node(node)
        await self._propose(commands.RemoveNode(node))
        if record is None or record.dead:
            return
        try:
            view = self._node.log.view(self._node.id)
            notice = RemovalNotice(node, view.generation, view.elected)
            await self._peers.call_address(record.address, DECOMMISSION, notice, DECOMMISSION_MS)
        except CallerError as error:
            logger.info("node %d did not receive its decommission notice and will poll for it: %s", node, error)
