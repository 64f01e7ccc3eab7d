"""Undos in any order equal a replay without their statements. `python -m tests.installation.undoing` runs more."""

from collections import Counter
from collections.abc import Iterable

import pytest

from tests.installation.undoing.alone import Plan, refuses_too_many, run_alone

pytestmark = pytest.mark.slow


def _run_all(plans: Iterable[Plan]) -> Counter[str]:
    counts: Counter[str] = Counter()
    for outcome in map(run_alone, plans):
        assert not outcome.promise, outcome.report
        counts += outcome.counts
    return counts


@pytest.mark.parametrize(
    "seeds",
    [range(1, 21), *(range(first, first + 45) for first in range(21, 201, 45))],
    ids=["few", "from21", "from66", "from111", "from156"],
)
def test_undos_equal_the_replay_and_few_stay_refused(seeds: range) -> None:
    counts = _run_all(map(Plan, seeds))
    assert counts["wanted_undos"] > len(seeds)
    assert counts["refusals"]
    assert not refuses_too_many(counts), counts


@pytest.mark.parametrize("nodes", [1, 3])
def test_undos_equal_the_replay_although_nodes_crash(nodes: int) -> None:
    assert _run_all(Plan(seed, nodes=nodes, has_crashes=True) for seed in range(301, 316))["undone"]
