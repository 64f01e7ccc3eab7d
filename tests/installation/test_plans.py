"""Drawing, printing and reducing plans, and the report of pairs. No cluster runs here."""

import shlex
from collections import Counter
from dataclasses import replace
from itertools import combinations

from tests.installation.pairs import Pairs
from tests.installation.plan import Plan, draw_plan, parse_rounds
from tests.installation.reduction import reduce_failure
from tests.installation.scenario import Outcome
from tests.installation.steps import STEPS


def test_seeds_draw_all_steps_and_no_conflicting_ones() -> None:
    rounds = [[step.name for step in steps] for seed in range(60) for steps in draw_plan(seed).rounds]
    assert {name for names in rounds for name in names} == set(STEPS)
    assert not any(STEPS[one].conflict(STEPS[other]) for names in rounds for one, other in combinations(names, 2))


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
