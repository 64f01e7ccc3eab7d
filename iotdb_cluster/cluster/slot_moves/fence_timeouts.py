"""Cancels slot moves whose fence keeps clients waiting for too long.

A fence expires quickly if the target's leader is gone. While that leader confirms that it is driving the move, the
fence may last longer, and each time that is not enough, the next one gets twice as long. Moves therefore finish on
slow disks.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import dataclass

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import FENCE_MS_FIRST, FENCE_MS_INHERITED, FENCE_MS_MAX, FENCE_SILENCE_MS_MAX
from iotdb_cluster.meta import Move, commands

logger = logging.getLogger("iotdb_cluster.cluster.migration.source")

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
            self._node.tasks.start(self._cancel(move, timer))
        elif not timer.expired and not timer.confirming and silence_ms > CONFIRM_MS:
            timer.confirming = True
            self._node.tasks.start(self._confirm(move, timer))

    async def _confirm(self, move: Move, timer: _FenceTimer) -> None:
        """Extend a fence if a member of the target group reports that it is driving the move."""
        node = self._node
        deadline = node.patient_deadline(self._scale * FENCE_SILENCE_MS_MAX / 3)
        responses = await node.calls.collect_responses(
            node.leaders.members(move.target), messages.MOVES, None, deadline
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
