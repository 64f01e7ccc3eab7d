"""The second quarter of the fault simulation seeds that CI runs."""

from __future__ import annotations

import pytest

from tests.simulation.seeds import part
from tests.simulator.swarm import run_seed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", part(1))
def test_cluster_stays_linearizable_under_random_faults(seed: int) -> None:
    run_seed(seed)
