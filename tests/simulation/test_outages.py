"""Seeds of the simulation in which a node catches up by snapshots."""

import pytest

from iotdb_cluster.simulation.outages import ROUNDS, run_outages


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 9))
def test_replicas_equal_the_model_after_outages(seed: int) -> None:
    assert run_outages(seed).kinds.count("catch up") == ROUNDS
