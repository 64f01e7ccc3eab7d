"""Reduces a failing plan to one that breaks the same promise with fewer steps, devices and nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice

from tests.installation.plan import Plan
from tests.installation.scenario import Outcome
from tests.installation.steps import STEPS

RUNS_MAX = 80


def _smaller_plans(plan: Plan) -> Iterator[Plan]:
    """Yield the plans that lack one thing, those that save the most first."""
    rounds = plan.rounds
    if plan.nodes > 1 and all(STEPS[step.name].nodes_min == 1 for steps in rounds for step in steps):
        yield replace(plan, nodes=1)
    for index in reversed(range(len(rounds))):
        yield replace(plan, rounds=rounds[:index] + rounds[index + 1 :])
    for index, steps in enumerate(rounds):
        for position in reversed(range(len(steps))):
            if others := steps[:position] + steps[position + 1 :]:
                yield replace(plan, rounds=(*rounds[:index], others, *rounds[index + 1 :]))
    if plan.devices:
        yield replace(plan, devices=())
    if middle := len(plan.devices) // 2:
        yield replace(plan, devices=plan.devices[:middle])
        yield replace(plan, devices=plan.devices[middle:])


def reduce_failure(failed: Outcome, run: Callable[[Plan], Outcome]) -> Outcome:
    """Return the smallest failure that `RUNS_MAX` runs find."""
    tried: set[Plan] = set()
    while True:
        untried = (plan for plan in _smaller_plans(failed.plan) if plan not in tried)
        for plan in islice(untried, RUNS_MAX - len(tried)):
            tried.add(plan)
            if (outcome := run(plan)).promise == failed.promise:
                failed = outcome
                break
        else:
            return failed
