"""Ordinary seeds of the swarm have slow lookups, swapped addresses and a foreign node."""

from __future__ import annotations

import pytest

from tests.simulator.address_faults import ADDRESS_KINDS, draw_address_fault
from tests.simulator.swarm import Swarm

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ADDRESS_KINDS, ids=lambda kind: kind.replace(" ", "_"))
def test_first_seed_with_an_address_fault_passes(kind: str) -> None:
    swarms = (Swarm(seed) for seed in range(200) if draw_address_fault(seed) == kind)
    swarm = next(each for each in swarms if each.shape.nodes == 3 and not {"flip", "lost file"} & set(each.plan.kinds))
    swarm.run()
    assert swarm.nemesis is not None
    assert any(line.endswith(kind) for line in swarm.nemesis.event_log)
