"""Simulated joins and removals with random crashes. `make sim-membership SEEDS=300` runs more seeds."""

from __future__ import annotations

import pytest

from tests.simulator.growth import run_sequence

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [1, 2, 4, 5, 6, 11, 12])  # in 2, 11 and 12 nodes share hosts
def test_nodes_join_and_leave_under_faults(seed: int) -> None:
    result = run_sequence(seed)
    assert result.acknowledged > 20


def test_membership_simulation_is_deterministic_for_a_seed() -> None:
    result = run_sequence(3)
    assert result.acknowledged > 20
    assert run_sequence(3) == result
