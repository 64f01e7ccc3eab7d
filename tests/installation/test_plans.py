"""Drawing, printing and reducing plans, and the report of pairs. No cluster runs here."""

import shlex
from collections import Counter
from dataclasses import replace
from itertools import pairwise, permutations, product

import pytest

from tests.installation.pairs import Pairs
from tests.installation.plan import SERIES_SEEDS, Plan, draw_plan, draw_tour, parse_rounds
from tests.installation.presets import PRESETS
from tests.installation.reduction import reduce_failure
from tests.installation.scenario import Outcome
from tests.installation.steps import STEPS


def test_a_series_of_seeds_has_all_possible_pairs_and_no_others() -> None:
    plans = [draw_plan(seed) for seed in range(1, SERIES_SEEDS + 1)]
    all_pairs = set(product(STEPS, STEPS))
    successive = [pair for plan in plans for rounds in pairwise(plan.rounds) for pair in product(*rounds)]
    assert {(one.name, other.name) for one, other in successive} == all_pairs

    possible = {(one, other) for one, other in all_pairs if not STEPS[one].conflict(STEPS[other])}
    concurrent = [pair for plan in plans for steps in plan.rounds for pair in permutations(steps, 2)]
    assert {(one.name, other.name) for one, other in concurrent} == possible
    assert {(one.name, other.name) for one, other in concurrent if not (one.is_delayed or other.is_delayed)} == possible


@pytest.mark.parametrize("preset", PRESETS)
def test_a_preset_draws_exactly_its_steps(preset: str) -> None:
    rounds = [steps for seed in range(1, 40) for steps in draw_plan(seed, preset=preset).rounds]
    assert {step.name for steps in rounds for step in steps} == set(PRESETS[preset].steps)


def test_a_tour_has_each_step_of_a_single_node_once_and_no_conflicts() -> None:
    rounds = [steps for plan in draw_tour(1) for steps in plan.rounds]
    names = sorted(step.name for steps in rounds for step in steps)
    assert names == sorted(name for name, step in STEPS.items() if step.nodes_min == 1)
    pairs = [pair for steps in rounds for pair in permutations(steps, 2)]
    assert not any(STEPS[one.name].conflict(STEPS[other.name]) for one, other in pairs)


def test_printed_options_give_the_same_rounds() -> None:
    for plan in (draw_plan(1), draw_plan(1, rounds=0)):
        words = shlex.split(plan.options)
        assert parse_rounds(words[words.index("--steps") + 1]) == plan.rounds


def test_reduction_keeps_only_what_breaks_the_same_promise() -> None:
    def run(plan: Plan) -> Outcome:
        names = {step.name for steps in plan.rounds for step in steps}
        promise = "lost" if names >= {"update", "merge"} and "rest" in plan.devices else "another"
        return Outcome(plan, promise, "", [], Counter(), Pairs(), set(), set(), "")

    plan = Plan(1, 3, parse_rounds("crash+update:5+read,outage,flush+merge:7,back_up"))
    expected = replace(plan, nodes=1, rounds=parse_rounds("update:5,merge:7"), devices=("rest",))
    assert reduce_failure(run(plan), run).plan == expected


def test_pairs_are_those_that_have_happened() -> None:
    pairs = Pairs()
    with pairs.running("update"), pairs.running("crash"):
        assert pairs.overlapped == {("update", "crash"), ("crash", "update")}
    for name in ("flush", "merge"):
        pairs.begin_round()
        with pairs.running(name):
            assert len(pairs.overlapped) == 2
    assert pairs.followed == {("update", "flush"), ("crash", "flush"), ("flush", "merge")}
    assert "update+overwrite" in pairs.report()
