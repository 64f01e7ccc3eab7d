"""Commit notices and applying at followers are deferred in a busy group, but only briefly and never for a read."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from iotdb_cluster.cluster.multiraft.fast_path import DEFERRED_ENTRIES_MAX, PERIOD_MS
from iotdb_cluster.cluster.multiraft.heartbeats import CommitNotices
from iotdb_cluster.common.limits import KIB
from tests.support.raft_drivers import RaftCluster, run_virtual

ROUND_TRIP_MS = 2  # on the simulated network
DISK_MS_MAX = 10


def run(scenario: Callable[[RaftCluster, int], Awaitable[None]], seed: int = 1, groups: int = 1) -> None:
    async def main() -> None:
        cluster = RaftCluster(seed, group_count=groups)
        await cluster.start()
        await asyncio.sleep(3)
        cluster.delivered.clear()
        await scenario(cluster, await cluster.leader())
        await cluster.close()

    run_virtual(main, debug=False)


async def stream(cluster: RaftCluster, leader: int, count: int) -> list[bytes]:
    """Commit entries one after another."""
    payloads = [b"%d" % number for number in range(count)]
    for payload in payloads:
        await cluster.drivers[leader].propose(cluster.groups[leader], [payload])[0]
    return payloads


def test_a_stream_needs_no_commit_notices_and_followers_apply_it_in_bulk() -> None:
    async def scenario(cluster: RaftCluster, leader: int) -> None:
        payloads = await stream(cluster, leader, 200)
        assert cluster.delivered[CommitNotices.__name__] <= 2  # for the first entry
        for node, machine in cluster.machines.items():
            assert len(machine.applied) >= len(payloads) - DEFERRED_ENTRIES_MAX
            assert node == leader or len(machine.runs) < len(payloads) / 2

    run(scenario)


@pytest.mark.parametrize("count", range(2, 12))
def test_followers_apply_the_end_of_a_stream_within_two_periods(count: int) -> None:
    async def scenario(cluster: RaftCluster, leader: int) -> None:
        payloads = await stream(cluster, leader, count)
        await asyncio.sleep((2 * PERIOD_MS + DISK_MS_MAX) / 1000)
        assert [machine.applied for machine in cluster.machines.values()] == [payloads] * 3

    run(scenario)


def test_followers_apply_a_single_entry_without_deferral() -> None:
    async def scenario(cluster: RaftCluster, leader: int) -> None:
        payloads = await stream(cluster, leader, 1)
        await asyncio.sleep(DISK_MS_MAX / 1000)
        assert [machine.applied for machine in cluster.machines.values()] == [payloads] * 3

    run(scenario)


@pytest.mark.parametrize("seed", range(3))
def test_a_read_at_a_follower_does_not_wait_for_deferred_work(seed: int) -> None:
    async def scenario(cluster: RaftCluster, leader: int) -> None:
        loop, follower = asyncio.get_running_loop(), leader % 3 + 1
        written: list[bytes] = []
        for pause_s in (0, 0, 0, 2, 0, 0):  # after a pause, the leader defers again
            await asyncio.sleep(pause_s)
            written += await stream(cluster, leader, 5)
            began = loop.time()
            await cluster.drivers[follower].read_barrier(cluster.groups[follower])
            assert cluster.machines[follower].applied == written
            assert 1000 * (loop.time() - began) < ROUND_TRIP_MS + DISK_MS_MAX < PERIOD_MS

    run(scenario, seed)


def test_the_next_leader_commits_what_a_dead_one_has_not_announced() -> None:
    async def scenario(cluster: RaftCluster, leader: int) -> None:
        payloads = await stream(cluster, leader, 10)
        await cluster.crash(leader)
        assert all(len(machine.applied) < len(payloads) for machine in cluster.machines.values())
        await cluster.settle()
        assert [machine.applied for machine in cluster.machines.values()] == [payloads] * 2

    run(scenario)


def test_large_entries_of_many_groups_in_one_turn_fit_into_the_log_segments() -> None:
    async def scenario(cluster: RaftCluster, _: int) -> None:
        payload = bytes(400 * KIB)  # three of them exceed a segment
        led = [(node, group) for node, groups in cluster.every.items() for group in groups.values() if group.leads]
        outcomes = await asyncio.gather(*(cluster.drivers[node].propose(group, [payload])[0] for node, group in led))
        assert [outcome.value for outcome in outcomes] == [len(payload)] * 7
        assert cluster.delivered["Appends"] == 2 * 7

    run(scenario, groups=7)
