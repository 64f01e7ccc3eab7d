"""Simulations with microsecond and nanosecond timestamps. `make sim PRECISION=us` runs more seeds."""

from __future__ import annotations

import pytest

from tests.simulator.growth import run_sequence
from tests.simulator.swarm import run_seed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("precision", "seed"), [("us", 551), ("us", 552), ("ns", 553), ("ns", 554)])
def test_fault_simulation_passes_with_microsecond_and_nanosecond_timestamps(precision: str, seed: int) -> None:
    run_seed(seed, precision)


def test_nodes_join_and_leave_with_nanosecond_timestamps() -> None:
    assert run_sequence(9, "ns").acknowledged > 20
