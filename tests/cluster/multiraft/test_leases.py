"""Leader leases allow reads without a quorum round, and never stale ones while clock drift is within its bound."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from iotdb_cluster.cluster.log.identity import open_identity
from iotdb_cluster.cluster.replicas import Replicas
from iotdb_cluster.cluster.replicas.lifecycle import promise_ms
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import CLOCK_DRIFT_MAX
from iotdb_cluster.raft import MessageType
from tests.simulator.disk import SimulatedDisk
from tests.simulator.nodes import node_settings
from tests.support.raft_drivers import TICK_MS, RaftCluster, run_virtual

PROMISE_MS = 3 * TICK_MS  # the test cluster's election timeout is 5 ticks
ABOUT_READS = (MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP, MessageType.READ_INDEX, MessageType.READ_INDEX_RESP)
SEEDS = range(6)


async def start_cluster(seed: int, count: int = 3) -> tuple[RaftCluster, int]:
    cluster = RaftCluster(seed, count, promise_ms=PROMISE_MS)
    await cluster.start()
    leader = await cluster.leader()
    await cluster.settle()
    return cluster, leader


@pytest.mark.parametrize("count", [3, 5])
def test_lease_allows_local_reads_until_it_expires(count: int) -> None:
    async def main() -> None:
        cluster, leader = await start_cluster(21, count)
        driver, group = cluster.drivers[leader], cluster.groups[leader]
        assert not driver.try_local_read(group)
        await driver.read_barrier(group)
        assert driver.try_local_read(group)
        follower = next(node for node in cluster.groups if node != leader)
        cluster.drop = lambda kind: kind in (MessageType.HEARTBEAT, MessageType.HEARTBEAT_RESP)
        await asyncio.wait_for(cluster.drivers[follower].read_barrier(cluster.groups[follower]), 0.1)
        await asyncio.sleep(PROMISE_MS / 1000)
        assert not driver.try_local_read(group)
        await cluster.settle()
        await cluster.close()

    run_virtual(main)


def test_a_transfer_ends_the_lease_for_the_rest_of_the_term() -> None:
    async def main() -> None:
        cluster, leader = await start_cluster(22)
        driver, group = cluster.drivers[leader], cluster.groups[leader]
        await driver.read_barrier(group)
        cluster.isolate(leader)
        driver.transfer_leader(group, next(member for member in group.nodes if member != group.replica))
        assert not driver.try_local_read(group)
        await asyncio.sleep(0.01)
        cluster.heal()
        await asyncio.sleep(0.6)  # the transfer is given up, but its message may still come
        assert group.leads
        await driver.read_barrier(group)
        assert not driver.try_local_read(group)
        await cluster.settle()
        await cluster.close()

    run_virtual(main)


def test_restarted_voter_honours_its_lease_promise() -> None:
    async def main() -> None:
        cluster, leader = await start_cluster(24)
        voter, candidate = (node for node in cluster.groups if node != leader)
        cluster.cut = {frozenset((leader, candidate))}
        await cluster.drivers[leader].read_barrier(cluster.groups[leader])
        await cluster.crash(voter)
        await cluster.start_node(voter)
        cluster.isolate(leader)
        group = cluster.groups[candidate]
        group.raw.forget_leader()
        group.raw.campaign()
        cluster.drivers[candidate].wake(group)
        await asyncio.sleep(0.05)
        assert cluster.drivers[leader].try_local_read(cluster.groups[leader])
        assert not group.leads
        await cluster.settle()
        await cluster.close()

    run_virtual(main)


def test_leader_gets_no_lease_from_followers_with_leases_disabled() -> None:
    """A leader gets no lease unless followers promise to withhold their votes from other candidates.

    Nodes of an earlier release, or with other settings, make no such promise.
    """

    async def main() -> None:
        cluster, leader = await start_cluster(23)
        driver, group = cluster.drivers[leader], cluster.groups[leader]
        for member in group.nodes.values():
            if member != leader:
                await cluster.crash(member)
                cluster.promise_ms = 0
                await cluster.start_node(member)
        await driver.read_barrier(group)
        assert not driver.try_local_read(group)
        await cluster.close()

    run_virtual(main)


def test_lease_promise_survives_a_restart_with_other_settings() -> None:
    disk = SimulatedDisk(random.Random(1))
    arguments = "/node/log", ("/node/data",), disk.random
    first = node_settings("node1", leader_lease=True, election_timeout_ms=1_000)
    assert open_identity(disk, *arguments, promise_ms(first)).promise_ms == 800
    for later in (node_settings("node1"), replace(first, election_timeout_ms=300)):
        identity = open_identity(disk, *arguments, promise_ms(later))
        assert identity.promise_ms == 800
        unused = cast(Any, None)
        world = cast(Any, SimpleNamespace(random=random.Random(2)))
        replicas = Replicas(world, later, unused, unused, {}, {}, unused, unused, unused, identity.promise_ms)
        config = replicas.config(1, cast(Any, SimpleNamespace(configured=0)), 0)
        assert config.initial_promise_ticks == 10
        assert config.promise_ms == promise_ms(later) < 300


class Trial:
    """Writes to and reads from every node that acts as leader, while faults isolate and replace the leaders."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(f"lease:{seed}")
        self.cluster = RaftCluster(seed, promise_ms=PROMISE_MS, drift=CLOCK_DRIFT_MAX / 2)
        self.acknowledged: set[bytes] = set()
        self.by_lease = 0
        self.held: list[Callable[[], None]] = []
        self.slow = False

    async def write(self) -> None:
        number = 0
        while True:
            await asyncio.sleep(self.random.uniform(0.0, 0.02))
            for node in [node for node, group in self.cluster.groups.items() if group.leads]:
                number += 1
                payload = b"w%d" % number
                try:
                    (written,) = self.cluster.drivers[node].propose(self.cluster.groups[node], [payload])
                except CallerError:
                    continue
                written.add_done_callback(lambda done, payload=payload: self._written(payload, done))

    def _written(self, payload: bytes, done: asyncio.Future[object]) -> None:
        if not done.cancelled() and done.exception() is None:
            self.acknowledged.add(payload)

    async def read(self) -> None:
        """Assert repeatedly that a lease read includes all acknowledged writes."""
        while True:
            await asyncio.sleep(self.random.uniform(0.0, 0.01))
            for node, group in self.cluster.groups.items():
                if group.leads and self.cluster.drivers[node].try_local_read(group):
                    self.by_lease += 1
                    assert self.acknowledged <= set(self.cluster.machines[node].applied), f"node {node} reads old data"

    async def start_leases(self) -> None:
        """Issue read barriers repeatedly, because they start leases."""
        while True:
            await asyncio.sleep(self.random.uniform(0.0, 0.05))
            for node, group in list(self.cluster.groups.items()):
                if group.leads and not group.read_rounds:
                    barrier = asyncio.ensure_future(self.cluster.drivers[node].read_barrier(group))
                    barrier.add_done_callback(lambda done: done.cancelled() or done.exception())

    async def inject_faults(self, rounds: int) -> None:
        cluster, rng = self.cluster, self.random
        carry = cluster.carry

        def late(source: int, target: int, group: int, data: object, kind: MessageType) -> None:
            """Deliver half of the messages much later while `slow` is set."""
            if self.slow and rng.random() < 0.5:
                wait = rng.uniform(0.05, 1.5)
                asyncio.get_running_loop().call_later(wait, cluster.deliver, source, target, group, data)
            else:
                carry(source, target, group, data, kind)  # type: ignore[arg-type]

        cluster.carry = late  # type: ignore[method-assign]
        for _ in range(rounds):
            await asyncio.sleep(rng.uniform(0.2, 0.8))
            leader = next((node for node, group in cluster.groups.items() if group.leads), 1)
            others = [node for node in cluster.groups if node != leader]
            what = rng.choice(("cut off", "late", "transfer", "transfer", "restart"))
            if what == "transfer":
                group = cluster.groups[leader]
                cluster.drivers[leader].transfer_leader(group, 100 + rng.choice(others))
                await asyncio.sleep(rng.uniform(0.0, 0.004))
            if what == "restart":  # while another node, cut off from the leader, campaigns
                voter = others.pop(rng.randrange(len(others)))
                cluster.cut = {frozenset((leader, other)) for other in others}
                await asyncio.sleep(rng.uniform(0.8, 1.6))
                await cluster.crash(voter)
                await cluster.start_node(voter)
            self.slow = what == "late"
            if what != "late":
                cluster.isolate(leader)
            await asyncio.sleep(rng.uniform(0.1, 1.5))
            self.slow = False
            cluster.heal()

    async def run(self, rounds: int) -> None:
        await self.cluster.start()
        await self.cluster.leader()
        work: list[Awaitable[None]] = [self.write(), self.read(), self.start_leases(), self.inject_faults(rounds)]
        tasks = [asyncio.ensure_future(job) for job in work]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for task in done:
            task.result()
        await self.cluster.settle()
        await self.cluster.close()
        assert self.by_lease > 20 * rounds


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_lease_reads_are_never_stale_under_faults(seed: int) -> None:
    run_virtual(lambda: Trial(seed).run(20), debug=False)
