"""The first quarter of the fault simulation seeds that CI runs."""

from __future__ import annotations

import pytest

from tests.simulation.seeds import part
from tests.simulator.swarm import run_seed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", part(0))
def test_cluster_stays_linearizable_under_random_faults(seed: int) -> None:
    run_seed(seed)


def test_a_node_that_stops_during_a_ping_leaves_no_unretrieved_failure() -> None:
    run_seed(2166)


def test_a_damaged_leader_and_a_lagging_follower_recover_when_the_intact_replica_returns() -> None:
    run_seed(1799600004)
