"""Load neither deposes a leader nor moves it, while faults still do."""

from __future__ import annotations

import asyncio
import math

import pytest

from iotdb_cluster.cluster.replicas.overload import GRACE_MS_MAX, OwnLoad, grace_ms, ignored_peers, is_only_busy
from iotdb_cluster.cluster.replicas.sickness import Cause, Diagnosis, Symptom
from tests.simulator.loop import NODE_RUN, NodeRun, VirtualLoop
from tests.support.raft_drivers import TICK_MS, RaftCluster, run_virtual


@pytest.mark.parametrize(("cores", "explained_ms"), [(0.6, 480), (0.1, 0)])
def test_only_the_delays_of_a_process_that_gets_cpu_time_are_explained_by_its_work(
    cores: float, explained_ms: float
) -> None:
    load = OwnLoad(0, 0)
    for number in range(1, 7):
        load.add_round(500 * number, cores * number / 2, 900 if number == 2 else 80)
        assert load.stall_ms == (900 if 2 <= number <= 5 else 80)
    assert load.explained_ms == explained_ms


@pytest.mark.parametrize(
    ("symptoms", "expected"),
    [
        ([Symptom(1, Cause.CPU, 90, 10), Symptom(1, Cause.DISK, 160, 20)], True),
        ([Symptom(1, Cause.CPU, 90, 10), Symptom(1, Cause.DISK, 3_000, 20)], False),
        ([Symptom(2, Cause.LINK, math.inf, 10, 1)], False),
        ([Symptom(2, Cause.CPU, 900, 10)], True),
        ([Symptom(2, Cause.NETWORK, 90, 10)], False),
    ],
    ids=["busy", "hung disk", "cut link", "busy peer", "distant peer"],
)
def test_a_node_is_only_busy_if_load_explains_all_its_symptoms(symptoms: list[Symptom], expected: bool) -> None:
    assert is_only_busy(1, Diagnosis(symptoms), 400, {1: 30, 2: 1, 3: 1}) is expected


@pytest.mark.parametrize(
    ("cause", "least_lag_ms", "expected"), [(Cause.CPU, 7, True), (Cause.CPU, 1, False), (Cause.DISK, 7, False)]
)
def test_a_late_loop_is_no_reason_to_move_groups_to_nodes_that_are_short_of_cpu_time_too(
    cause: Cause, least_lag_ms: int, expected: bool
) -> None:
    assert is_only_busy(1, Diagnosis([Symptom(1, cause, 90, 10)]), 0, {1: 30, 2: 11, 3: least_lag_ms}) is expected


@pytest.mark.parametrize(
    ("leader", "lags_ms", "stall_ms", "expected_ms"),
    [
        (2, {1: 3, 2: 9, 3: 500}, 0, 0),
        (2, {2: 40}, 0, 800),
        (2, {1: 40}, 0, 800),
        (2, {}, 300, 600),
        (2, {2: 500}, 0, GRACE_MS_MAX),
        (1, {3: 500}, 0, 0),
        (1, {2: 40, 3: 500}, 0, 800),
        (0, {1: 40}, 300, 0),
    ],
)
def test_grace_follows_the_lag_of_the_node_and_of_those_that_it_waits_for(
    leader: int, lags_ms: dict[int, float], stall_ms: float, expected_ms: float
) -> None:
    assert grace_ms(1, leader, [1, 2, 3], lags_ms, stall_ms) == expected_ms


@pytest.mark.parametrize(
    ("lags_ms", "cut", "expected"),
    [
        ({2: 900}, {2}, {2}),
        ({2: 900}, set(), set()),
        ({2: 400}, {2}, set()),
        ({1: 50, 2: 900}, {2}, set()),
        ({2: 900}, {2, 3}, set()),
        ({2: 900, 4: 900}, {2, 4}, {2, 4}),
    ],
)
def test_a_starved_peer_is_ignored_only_by_an_idle_node_that_does_not_need_it(
    lags_ms: dict[int, float], cut: set[int], expected: set[int]
) -> None:
    assert ignored_peers(1, lags_ms, cut, [[1, 2, 3], [1, 2, 3, 4, 5]]) == expected


def test_an_idle_leader_that_runs_only_every_third_tick_is_not_replaced() -> None:
    """Each of its coalesced heartbeats arrives in the tick in which the followers have begun to miss it."""

    async def main() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        cluster = RaftCluster(1, group_count=10)  # for a range of election timeouts
        run = NodeRun("node1", 1)

        async def start(node: int) -> None:
            NODE_RUN.set(run if node == 1 else None)
            cluster.disks[node] = cluster.disk_of(node)
            await cluster.start_node(node)

        for node in 1, 2, 3:
            await asyncio.create_task(start(node))
        cluster.delivered_in = {1: run}
        await asyncio.sleep(2)
        for node in 2, 3:
            for group in cluster.every[node].values():
                if group.leads:
                    cluster.drivers[node].transfer_leader(group, cluster.every[1][group.id].replica)
        await asyncio.sleep(2.05)
        cluster.delivered.clear()
        for _ in range(20):
            run.paused = True
            await asyncio.sleep(0.29)
            loop.resume(run)
            await asyncio.sleep(0.01)
        assert all(group.leads for group in cluster.every[1].values())
        assert not cluster.delivered["PRE_VOTE"]
        await cluster.close()

    run_virtual(main, debug=False)


def allow_for_load(cluster: RaftCluster, grace_ms: float) -> None:
    for node, driver in cluster.drivers.items():
        driver.allow_for_load(cluster.groups[node], grace_ms)


@pytest.mark.parametrize(("silence_s", "keeps_leader"), [(2, True), (4, False)])
def test_a_leader_and_its_followers_wait_for_each_other_during_the_grace(silence_s: int, keeps_leader: bool) -> None:
    async def main() -> None:
        cluster = RaftCluster(1)
        await cluster.start()
        leader = await cluster.leader()
        await asyncio.sleep(1)
        term = cluster.groups[leader].raw.term
        allow_for_load(cluster, 2_000)
        cluster.isolate(leader)
        await asyncio.sleep(silence_s)
        await cluster.settle()
        assert (cluster.groups[leader].raw.term == term) is keeps_leader
        await cluster.close()

    run_virtual(main, debug=False)


@pytest.mark.parametrize("silence_s", [0.005, 1.5])
def test_grace_does_not_delay_the_election_after_the_leader_has_exited(silence_s: float) -> None:
    async def main() -> None:
        cluster = RaftCluster(1)
        await cluster.start()
        leader = await cluster.leader()
        await asyncio.sleep(1)
        allow_for_load(cluster, 2_000)
        await cluster.crash(leader)
        await asyncio.sleep(silence_s)
        for driver in cluster.drivers.values():
            driver.on_node_down(leader)
        allow_for_load(cluster, 2_000)  # its last report is still recent
        async with asyncio.timeout(4 * TICK_MS / 1000):
            await cluster.leader()
        await cluster.close()

    run_virtual(main, debug=False)
