"""Three-node smoke simulations, including seeds that have found bugs.

Seed 1 found that new directories were not synced, so a node had empty disks after a power cut. Seed 9 found that a
rejection hid an earlier attempt with an unknown outcome, so a rejected write took effect.
"""

import pytest

from tests.simulation.smoke import run_smoke


@pytest.mark.slow(seconds=5)
def test_a_seed_repeats_event_for_event() -> None:
    first, second = run_smoke(1), run_smoke(1)
    assert first == second
    assert first.acknowledged > 100
    assert first.crashes > 0


@pytest.mark.slow(seconds=3)
@pytest.mark.parametrize("seed", [9, 20])
def test_what_was_acknowledged_is_there(seed: int) -> None:
    assert run_smoke(seed).acknowledged > 100


@pytest.mark.slow(seconds=7)
@pytest.mark.parametrize("seed", [3, 8])
def test_a_node_that_was_away_for_long_gets_snapshots(seed: int) -> None:
    result = run_smoke(seed, small_logs=True)
    assert result.acknowledged > 100
    assert result.snapshots >= 3


@pytest.mark.slow(seconds=3)
def test_without_faults_nothing_is_refused() -> None:
    result = run_smoke(5, faults=False)
    assert (result.refused, result.unknown) == (0, 0)
