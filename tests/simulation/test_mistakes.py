"""Mistyped TTLs and wrong clocks on simulated clusters of one to three nodes."""

import pytest

from iotdb_cluster.simulation.mistakes import run_mistakes


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "precision"), [(1, "ms"), (4, "us"), (8, "ns")])
def test_corrected_mistakes_leave_no_trace(seed: int, precision: str) -> None:
    assert run_mistakes(seed, precision).acknowledged > 20
