"""Generated views with joins equal their model. `python -m tests.installation.joining` runs more seeds."""

from collections import Counter

import pytest

from tests.installation.joining.alone import Plan, run_alone

pytestmark = pytest.mark.slow


def _run(plan: Plan) -> Counter[str]:
    outcome = run_alone(plan)
    assert not outcome.promise, outcome.report
    return outcome.counts


@pytest.mark.parametrize(
    "seeds",
    [pytest.param(range(1, 4), id="few")]
    + [pytest.param(range(first, first + 4), id=f"from{first}") for first in range(4, 28, 4)],
)
def test_views_equal_the_model(seeds: range) -> None:
    counts = sum((_run(Plan(seed)) for seed in seeds), Counter())
    assert all(counts[name] for name in ("compared_rows", "frozen_rows", "gaps", "undone", "restores")), counts


@pytest.mark.parametrize("seed", range(1, 7))
def test_views_equal_the_model_on_four_nodes(seed: int) -> None:
    counts = _run(Plan(seed, nodes=4, rounds=6 if seed == 1 else 14))
    assert counts["move_slot"] + counts["resize"], counts
