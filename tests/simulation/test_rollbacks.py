"""Ordinary seeds of the swarm roll back or wipe a disk, or delete log segments, and the node is refused."""

from __future__ import annotations

import pytest

from tests.simulator.rollbacks import ROLLBACK_KINDS, RollbackPlan, draw_rollback
from tests.simulator.swarm import Swarm

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ROLLBACK_KINDS, ids=lambda kind: kind.replace(" ", "_"))
def test_first_seed_with_a_rollback_before_a_cold_start_passes(kind: str) -> None:
    swarms = (Swarm(seed) for seed in range(200) if draw_rollback(seed) == RollbackPlan(kind, is_cold_start=True))
    for swarm in swarms:
        if swarm.shape.nodes == 3 and "flip" not in swarm.plan.kinds:
            swarm.run()
            assert swarm.nemesis is not None
            if any(line.endswith(f"rollback: {kind}") for line in swarm.nemesis.event_log):
                return
    pytest.fail(f"no seed has a {kind}")
