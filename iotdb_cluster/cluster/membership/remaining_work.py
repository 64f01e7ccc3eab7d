"""Estimates how much data a membership change still has to copy, and how long that will take."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import cluster_view
from iotdb_cluster.partition.plan import MoveSlots, ShiftGroup, Step, complete_plan
from iotdb_cluster.partition.view import ClusterView

logger = logging.getLogger(__name__)

SAMPLE_MS = 1_000
SAMPLES_MAX = 120  # the speed is the mean over this many samples
IDLE_SAMPLES_MAX = 10  # without progress in this many samples, that mean predicts nothing
SIZES_AGE_MS_MAX = 60_000  # collecting the sizes of all slots is too expensive for every sample
REQUEST_TIMEOUT_MS = 1_000


class Estimate(NamedTuple):
    """The bytes that all replicas still have to receive, their rate and the time left. Each is None while unknown."""

    bytes_left: int | None
    bytes_per_s: float | None
    left_s: float | None


class RemainingWork:
    """The remaining steps of the membership change, and an estimate of their size that the meta leader maintains.

    `slot_usage(group)` returns rows that begin with slot, shards and bytes. `moves()` returns each move's progress.
    """

    def __init__(
        self,
        node: NodeContext,
        slot_usage: Callable[[int], Awaitable[list[list[int]]]],
        moves: Callable[[], Awaitable[list[messages.MoveProgress]]],
    ) -> None:
        self._node = node
        self._slot_usage = slot_usage
        self._moves = moves
        self._planned: tuple[ClusterView, list[Step]] | None = None
        self._reset(0)

    def _reset(self, change: int) -> None:
        self._change = change
        self._slot_bytes: dict[int, int] = {}
        self._sized_ms = float("-inf")
        self._snapshot_bytes: dict[tuple[int, int], int] = {}  # by group and node: how much has been sent
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES_MAX)  # (time in ms, bytes left)

    async def plan(self, view: ClusterView) -> list[Step]:
        """Return the steps that have not begun yet."""
        if not view.change:
            return []
        if self._planned is None or self._planned[0] != view:
            self._planned = view, await self._node.world.workers.run(complete_plan, view)
        return self._planned[1]

    def estimate(self, view: ClusterView, is_stalled: bool) -> Estimate:
        """Return the estimate. It has no rate or time while a transfer is stalled, or nothing is being copied."""
        left = speed = left_s = None
        if self._samples and view.change == self._change:
            (first_ms, first_left), (last_ms, left) = self._samples[0], self._samples[-1]
            recent_left = max(size for _, size in list(self._samples)[-IDLE_SAMPLES_MAX:])
            if min(first_left, recent_left) > left and not view.paused and not is_stalled:
                speed = 1000 * (first_left - left) / (last_ms - first_ms)
                left_s = left / speed
        return Estimate(left, speed, left_s)

    async def run(self) -> None:
        """Sample the remaining bytes during a change while this node leads the meta group, until cancelled."""
        while True:
            await asyncio.sleep(SAMPLE_MS / 1000)
            change = self._node.meta.state.change if self._node.meta.leads else None
            if change is None or change.id != self._change:
                self._reset(0 if change is None else change.id)
            if change is not None:
                try:
                    await self._sample()
                except CallerError as error:
                    logger.info("cannot estimate the rest of change %d: %s", change.id, error.message)

    async def _sample(self) -> None:
        node = self._node
        if node.world.clock.monotonic_ms() - self._sized_ms > SIZES_AGE_MS_MAX:
            for group in node.meta.state.table.counts():
                self._slot_bytes.update({slot: size for slot, _, size, *_ in await self._slot_usage(group)})
            self._sized_ms = node.world.clock.monotonic_ms()
        view = cluster_view(node.meta.state)
        if not all(group.settled for group in view.groups):
            sent = await node.poll(node.registered, messages.SNAPSHOTS, REQUEST_TIMEOUT_MS)
            self._snapshot_bytes.update({(row.group, row.to): row.done for rows in sent.values() for row in rows})
        moved = {progress.move: progress.bytes_done for progress in await self._moves()} if view.moves else {}
        left = bytes_left(view, await self.plan(view), self._slot_bytes, moved, self._snapshot_bytes)
        if view.paused:
            self._samples.clear()
        self._samples.append((node.world.clock.monotonic_ms(), left))


def slots_left(view: ClusterView, plan: Sequence[Step]) -> int:
    """Return the number of slots that are moving or still have to move."""
    planned = (step.slots for step in plan if isinstance(step, MoveSlots))
    return len(set[int]().union(*planned, *(move.slots for move in view.moves)))


def bytes_left(
    view: ClusterView,
    plan: Sequence[Step],
    slot_bytes: Mapping[int, int],
    moved: Mapping[int, int],
    sent: Mapping[tuple[int, int], int],
) -> int:
    """Return the bytes that replicas still have to receive.

    `moved` has the bytes that each running move has copied, and `sent` those of snapshots, by group and node.
    """
    group_bytes = Counter[int]()
    for slot, size in slot_bytes.items():
        group_bytes[view.owners[slot]] += size

    def size_of(slots: Sequence[int]) -> int:
        return sum(slot_bytes[slot] for slot in slot_bytes.keys() & slots)

    moving = sum(size_of(step.slots) for step in plan if isinstance(step, MoveSlots))
    moving += sum(max(0, size_of(move.slots) - moved.get(move.id, 0)) for move in view.moves)
    joining = [(step.group, node) for step in plan if isinstance(step, ShiftGroup) for node in step.add]
    for group in view.groups:
        joining += [(group.id, replica.node) for replica in group.replicas if replica.in_target and not replica.settled]
    return view.replication * moving + sum(
        max(0, group_bytes[group] - sent.get((group, node), 0)) for group, node in joining
    )
