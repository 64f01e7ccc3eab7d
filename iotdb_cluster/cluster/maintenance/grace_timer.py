"""Records the cluster's time and running time in the meta state, which starts and ends the grace periods of expiry."""

from __future__ import annotations

import logging

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.wording import rounded_duration
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.grace import STEP_MS_MIN, depends_on_time
from iotdb_cluster.runtime.maintenance import MaintenanceJob

logger = logging.getLogger(__name__)

CHECK_MS = 1_000
ADVANCE_MS = STEP_MS_MIN // 3  # short enough that a quick restart does not look like a step
RAN_MS_MAX = 3 * ADVANCE_MS  # a longer gap was an outage, during which nobody could correct a mistake
PROPOSAL_MS = 5_000


class GraceTimer:
    """Proposes `advance_grace` on the leader of the meta group, while anything depends on the time."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        node.runner.add(MaintenanceJob("grace_timer", self._advance_if_due, CHECK_MS, share=1, retried=(CallerError,)))

    async def _advance_if_due(self) -> None:
        node = self._node
        is_ready = node.meta.leads and node.meta.state.features.expiry_grace and node.clock.confirmed.is_set()
        if is_ready and self._is_due():
            await self._advance()

    def _is_due(self) -> bool:
        node, grace = self._node, self._node.meta.state.grace
        if (trusted_ms := node.clock.trusted_ms(grace)) is None:
            return depends_on_time(node.meta.state)
        elapsed_ms = node.clock.since_advance_ms(grace)
        return (
            elapsed_ms >= ADVANCE_MS
            or abs(node.clock.wall_ms() - trusted_ms - self._recorded_lead_ms()) > STEP_MS_MIN
            or grace.is_due(elapsed_ms, node.settings.ttl_grace_ms)
        )

    def _recorded_lead_ms(self) -> int:
        steps = self._node.meta.state.grace.steps
        return steps[-1].lead_ms if steps else 0

    async def _advance(self) -> None:
        node, grace, lead_ms = self._node, self._node.meta.state.grace, self._recorded_lead_ms()
        elapsed_ms = int(node.clock.since_advance_ms(grace))
        command = commands.AdvanceGrace(
            after=grace.sequence,
            clock_ms=node.clock.wall_ms(),
            elapsed_ms=elapsed_ms,
            ran_ms=min(elapsed_ms, RAN_MS_MAX),
            grace_ms=node.settings.ttl_grace_ms,
            per_ms=PER_MS[node.settings.timestamp_precision],
        )
        await node.meta.propose(command, node.deadline(PROPOSAL_MS))
        if (new_lead_ms := self._recorded_lead_ms()) > max(lead_ms, 0) + STEP_MS_MIN:
            logger.warning(
                "the clock is %s ahead of the running time, after a step or a stop of the cluster; points that "
                "expired because of this are hidden, and are erased after %s",
                rounded_duration(new_lead_ms),
                rounded_duration(node.settings.ttl_grace_ms),
            )
