"""Short seeds of the installation test. `make sim-installation` runs more and longer ones."""

import subprocess
import sys

import pytest

from bench.harness.processes import ROOT
from tests.installation.plan import TOUR_PARTS, Plan, draw_plan, draw_tour, parse_rounds
from tests.installation.presets import PRESETS
from tests.installation.processes import run_on_processes
from tests.installation.simulated import simulate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("part", range(TOUR_PARTS))
def test_a_tour_of_all_steps_keeps_all_promises(part: int) -> None:
    outcome = simulate(draw_tour(1)[part])
    assert not outcome.failure, outcome.report


@pytest.mark.parametrize("preset", PRESETS)
def test_a_short_seed_keeps_all_promises(preset: str) -> None:
    seed = 1 + list(PRESETS).index(preset)  # each has other forms
    outcome = simulate(draw_plan(seed, rounds=1, preset=preset))
    assert not outcome.failure, outcome.report
    assert outcome.counts["readings"] > 20


@pytest.mark.parametrize("preset", ["", *PRESETS])
def test_a_whole_seed_keeps_all_promises(preset: str) -> None:
    outcome = simulate(draw_plan(2, preset=preset))
    assert not outcome.failure, outcome.report


def test_the_center_warns_of_the_rows_that_it_keeps_of_a_replaced_view() -> None:
    outcome = simulate(Plan(1799800006, 2, parse_rounds("change_joined_tables:833"), ("session",)))
    assert not outcome.failure, outcome.report
    assert outcome.counts["kept_view_rows"]


def test_a_seed_repeats_exactly() -> None:
    first, second = (simulate(draw_plan(2, rounds=2, nodes=3)) for _ in range(2))
    assert first.history == second.history
    assert first.digest == second.digest


def test_a_seed_of_a_series_repeats_alone() -> None:
    def last_digest(*seeds: str) -> str:
        command = [sys.executable, "-m", "tests.installation", "--rounds=1", "--nodes=1", *seeds]
        return subprocess.check_output(command, cwd=ROOT, text=True).split("digest ")[-1].split()[0]

    assert last_digest("--seed=1", "--seeds=3") == last_digest("--seed=3")


def test_real_processes_keep_all_promises_during_an_upgrade() -> None:
    outcome = run_on_processes(draw_plan(1, rounds=1, nodes=1, on_processes=True))
    assert not outcome.failure, outcome.report
