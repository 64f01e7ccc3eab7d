"""A sample of `make powercut`: one, two or all nodes lose power at a chosen disk call."""

from __future__ import annotations

import pytest

from tests.simulator.powercut import CutResult, run_cut, run_cuts

pytestmark = pytest.mark.slow

CALLS = range(7, 2_000, 50)


def test_power_cut_at_any_disk_call_loses_no_acknowledged_write() -> None:
    results: list[CutResult] = []
    cases = [(call, 1 + number % 3) for number, call in enumerate(CALLS)]
    run_cuts(cases, results.append)
    assert [result for result in results if result.failure or not result.struck] == []
    assert sorted((result.call, result.nodes) for result in results) == cases
    assert sum(result.deletes for result in results) > 100


def test_forked_power_cut_case_gives_the_same_result_as_a_standalone_run() -> None:
    forked: list[CutResult] = []
    run_cuts([(400, 1), (400, 2), (650, 3)], forked.append, jobs=2)
    assert sorted(forked, key=lambda result: result.nodes) == [run_cut(400, 1), run_cut(400, 2), run_cut(650, 3)]
