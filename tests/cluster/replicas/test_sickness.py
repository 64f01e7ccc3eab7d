"""The diagnosis blames what is much slower than a majority, and nothing else."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest

from iotdb_cluster.cluster.replicas.leadership import FORGOTTEN_MS, PROBATION_MS_MAX, Probation
from iotdb_cluster.cluster.replicas.links import RecentDelays
from iotdb_cluster.cluster.replicas.sickness import Cause, Diagnosis, diagnose
from iotdb_cluster.cluster.transport.messages import NodeVitals


def diagnosis_of(
    count: int,
    link_ms: Callable[[set[int]], float] = lambda _: 0,
    sync_ms: Callable[[int], int] = lambda _: 2,
    lag_ms: Callable[[int], int] = lambda _: 0,
    down: tuple[int, ...] = (),
) -> Diagnosis:
    members = range(1, count + 1)
    vitals = {}
    for node in set(members) - set(down):
        links = {peer: math.inf if peer in down else link_ms({node, peer}) for peer in members if peer != node}
        round_trips_ms = {peer: int(ms) for peer, ms in links.items() if 0 < ms < math.inf}
        cut = [peer for peer, ms in links.items() if ms == math.inf]
        vitals[node] = NodeVitals(sync_ms(node), lag_ms(node), round_trips_ms, cut)
    return diagnose(members, vitals)


def blamed(diagnosis: Diagnosis) -> list[tuple[int, Cause, int]]:
    return [(symptom.node, symptom.cause, symptom.peer) for symptom in diagnosis.symptoms]


@pytest.mark.parametrize("count", [3, 4, 5, 12])
def test_one_slow_part_is_blamed_on_its_node(count: int) -> None:
    def distant(ends: set[int]) -> int:
        return 300 if 2 in ends else 0

    def late(node: int) -> int:
        return 280 if node == 2 else 2

    for diagnosis, cause in (
        (diagnosis_of(count, sync_ms=late), Cause.DISK),
        (diagnosis_of(count, distant), Cause.NETWORK),
        (diagnosis_of(count, distant, sync_ms=late, lag_ms=late), Cause.CPU),
    ):
        assert blamed(diagnosis) == [(2, cause, 0)]
        assert list(diagnosis.penalties_ms) == [2]


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("delay_ms", [200, math.inf])
def test_both_ends_of_a_bad_link_are_poor_leaders(count: int, delay_ms: float) -> None:
    diagnosis = diagnosis_of(count, lambda ends: delay_ms if ends == {1, 3} else 0)
    assert blamed(diagnosis) == [(1, Cause.LINK, 3)]
    assert set(diagnosis.penalties_ms) == {1, 3}


@pytest.mark.parametrize(
    ("delay_ms", "lags_ms", "expected"),
    [
        (70, {1: 35, 3: 35}, [(1, Cause.CPU, 0), (3, Cause.CPU, 0)]),
        (45, {1: 8, 3: 35}, [(3, Cause.CPU, 0)]),
        (400, {1: 35, 3: 35}, [(1, Cause.LINK, 3)]),
        (math.inf, {1: 35, 3: 35}, [(1, Cause.LINK, 3)]),
    ],
)
def test_a_link_is_not_blamed_for_the_lag_of_its_ends(
    delay_ms: float, lags_ms: dict[int, int], expected: list[tuple[int, Cause, int]]
) -> None:
    diagnosis = diagnosis_of(3, lambda ends: delay_ms if ends == {1, 3} else 0, lag_ms=lambda n: lags_ms.get(n, 0))
    assert blamed(diagnosis) == expected
    assert set(diagnosis.penalties_ms) == {1, 3}


def test_a_minority_of_two_is_blamed_for_different_causes() -> None:
    diagnosis = diagnosis_of(5, lambda ends: 100 * (5 in ends), lambda node: 900 if node == 1 else 3)
    assert blamed(diagnosis) == [(1, Cause.DISK, 0), (5, Cause.NETWORK, 0)]
    assert diagnosis.penalties_ms == {1: 900, 5: 100}


@pytest.mark.parametrize(
    "diagnosis",
    [
        diagnosis_of(1, sync_ms=lambda _: 900),
        diagnosis_of(2, sync_ms=lambda node: 900 * (node - 1)),
        diagnosis_of(3, sync_ms=lambda node: 30 if node == 1 else 1),
        diagnosis_of(3, lambda ends: 250 + 30 * sum(ends), lambda node: 1_000 + 500 * node),
        diagnosis_of(5, down=(2, 4)),
        diagnosis_of(3, sync_ms=lambda node: 900 * (node == 1), down=(2,)),
        diagnosis_of(5, lambda ends: 60 * (len({(node - 1) // 2 for node in ends}) - 1)),
    ],
    ids=["single", "pair", "small difference", "slow everywhere", "down", "needed for a majority", "three zones"],
)
def test_nothing_is_blamed_without_a_much_faster_majority(diagnosis: Diagnosis) -> None:
    assert not diagnosis.symptoms
    assert not diagnosis.penalties_ms


def test_the_lag_of_busy_nodes_is_not_a_slow_network() -> None:
    assert diagnosis_of(3, lambda _: 160).network_ms == 160
    assert diagnosis_of(3, lambda _: 160, lag_ms=lambda _: 90).network_ms == 0


def test_recent_delays_ignore_outliers_but_show_packet_loss() -> None:
    for slow_every, expected_ms in ((10, 1), (4, 200)):
        delays = RecentDelays()
        for number in range(100):
            delays.add(1 if number % slow_every else 200)
        assert delays.high_ms == expected_ms


def test_probation_doubles_after_each_relapse_up_to_a_limit_and_is_forgotten() -> None:
    probation = Probation()
    now_ms = 0.0
    for duration_ms in (30_000, 60_000, 120_000, 240_000, 480_000, PROBATION_MS_MAX, PROBATION_MS_MAX):
        probation.begin(1, now_ms, 30_000)
        now_ms += 500
        probation.begin(1, now_ms, 10_000)  # the same setback, seen again
        now_ms += duration_ms
        assert probation.is_running(1, now_ms - 1)
        assert not probation.is_running(1, now_ms)
    now_ms += FORGOTTEN_MS
    probation.begin(1, now_ms, 30_000)
    assert not probation.is_running(1, now_ms + 30_000)
