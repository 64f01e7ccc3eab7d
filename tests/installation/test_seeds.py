"""Short seeds of the installation test. `make sim-installation` runs more and longer ones."""

import pytest

from tests.installation.plan import draw_plan, with_upgrade
from tests.installation.processes import run_on_processes
from tests.installation.simulated import simulate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_short_seed_keeps_all_promises(nodes: int) -> None:
    outcome = simulate(draw_plan(nodes, rounds=2, nodes=nodes))
    assert not outcome.failure, outcome.report
    assert outcome.counts["readings"] > 20


def test_a_seed_repeats_exactly() -> None:
    first, second = (simulate(draw_plan(2, rounds=2, nodes=3)) for _ in range(2))
    assert first.history == second.history
    assert first.digest == second.digest


def test_real_processes_keep_all_promises_during_an_upgrade() -> None:
    outcome = run_on_processes(with_upgrade(draw_plan(1, rounds=1, nodes=1)))
    assert not outcome.failure, outcome.report
