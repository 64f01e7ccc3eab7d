"""Three-node smoke simulations, including seeds that have found bugs.

Seed 1 found that new directories were not synced, so a node had empty disks after a power cut. Seed 9 found that a
rejection hid an earlier attempt with an unknown outcome, so a rejected write took effect.
"""

import pytest

from tests.simulation.smoke import run_smoke


@pytest.mark.slow
def test_smoke_simulation_is_deterministic_for_a_seed() -> None:
    first, second = run_smoke(1), run_smoke(1)
    assert first == second
    assert first.acknowledged > 100
    assert first.crashes > 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", [9, 20])
def test_acknowledged_writes_survive_crashes_and_network_faults(seed: int) -> None:
    assert run_smoke(seed).acknowledged > 100


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, 8])
def test_node_catches_up_by_snapshot_after_a_long_outage(seed: int) -> None:
    result = run_smoke(seed, small_logs=True)
    assert result.acknowledged > 100
    assert result.snapshots >= 3


@pytest.mark.slow
def test_no_write_fails_in_a_simulation_without_faults() -> None:
    result = run_smoke(5, faults=False)
    assert (result.refused, result.unknown) == (0, 0)
