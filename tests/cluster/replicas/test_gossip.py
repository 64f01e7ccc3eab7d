"""Gossip between nodes: low-water marks, free disk space, apply lag and the median clock."""

from __future__ import annotations

import asyncio
import statistics
from types import SimpleNamespace

from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.cluster.multiraft.outbox import Channel
from iotdb_cluster.cluster.replicas import Bandwidth, PeerLinks
from iotdb_cluster.cluster.replicas.gossip import APPLIED_STALE_MS, GOSSIP_MS, STALE_MS, Gossip, LowWaterMarks
from iotdb_cluster.cluster.transport.calls import Calls, Deadline
from iotdb_cluster.cluster.transport.messages import GOSSIP, GossipUpdate
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.runtime.idle import IdleRounds
from tests.simulator.world import Simulation
from tests.support.raft_drivers import context_of


class GossipNetwork:
    """Gossiping nodes that call each other directly. Nodes in `cut` do not respond."""

    def __init__(self, simulation: Simulation, nodes: int) -> None:
        self.simulation = simulation
        self.cut: set[int] = set()
        self.faults: list[BaseException] = []
        self.heard: dict[int, LowWaterMarks] = {}
        self.free = {node: node * 1_000 for node in range(1, nodes + 1)}
        self.groups = {node: SimpleNamespace(id=7, behind=False) for node in range(1, nodes + 1)}
        self.calls: dict[int, Calls] = {}
        self.gossip: dict[int, Gossip] = {}
        for node in range(1, nodes + 1):
            self.calls[node] = Calls(node, self)
            context = context_of(
                simulation.world(f"node{node}"),
                calls=self.calls[node],
                driver=SimpleNamespace(groups={7: self.groups[node]}, running_ms=0.0, idle=IdleRounds(100, float)),
                leaders=SimpleNamespace(members=lambda _: range(1, nodes + 1)),
                fault=self.faults.append,
            )
            self.gossip[node] = Gossip(
                context,
                PeerLinks(context),
                Bandwidth(context),
                lambda node=node: self.free[node],
                lambda to, node=node: {"7": (node, to)},
                lambda water, node=node: self.heard.update({node: water}),
            )

    def deliver_clock(self, node: int, source: int, wall_ms: int) -> None:
        """Deliver a gossip update with the clock of `source` to `node`."""
        update = GossipUpdate(wall_ms, 0, source, {})
        deadline = Deadline(self.simulation.world("client"), GOSSIP_MS)
        self.simulation.run(self.calls[node].call(node, GOSSIP, update, deadline), GOSSIP_MS)

    async def call(self, node: int, channel: Channel, method: str, body: bytes, timeout_ms: float) -> memoryview:
        assert channel is Channel.META
        if node in self.cut:
            await asyncio.sleep(timeout_ms / 1000)
            raise CallerError(Status.NO_CONNECTION, "cut")
        deadline = Deadline(self.simulation.world("client"), timeout_ms)
        return memoryview(await self.calls[node].dispatch(method, memoryview(body), deadline))


def test_gossip_between_live_nodes_is_not_delayed_by_an_unreachable_node() -> None:
    with Simulation(1) as simulation:
        network = GossipNetwork(simulation, 3)
        network.cut.add(3)
        tasks = [simulation.spawn(gossip.run()) for gossip in network.gossip.values()]
        simulation.run_until(10 * GOSSIP_MS)
        update = network.gossip[2].latest_report(1)
        assert update is not None
        assert update.free_bytes == 1_000
        assert simulation.now_ms - update.received_ms <= GOSSIP_MS
        assert network.heard[1] == {"7": (3, 1)} or network.heard[1] == {"7": (2, 1)}
        assert network.gossip[1].latest_report(3) is not None
        assert 3 not in network.heard
        assert not network.faults
        for task in tasks:
            task.cancel()
        simulation.run_until(lambda: all(task.done() for task in tasks), 1_000)


def test_gossip_reports_apply_lag_and_ignores_stale_reports() -> None:
    with Simulation(1) as simulation:
        network = GossipNetwork(simulation, 3)
        observer = network.gossip[1]
        assert not observer.has_applied(2, 7)  # no report yet
        assert observer.has_applied(1, 7)
        tasks = [simulation.spawn(gossip.run()) for gossip in network.gossip.values()]
        network.groups[2].behind = True
        simulation.run_until(2 * GOSSIP_MS)
        assert [observer.has_applied(node, 7) for node in (1, 2, 3)] == [True, False, True]
        network.groups[2].behind = False
        network.cut.add(1)  # node 1 receives no more updates
        simulation.run_until(APPLIED_STALE_MS + 2 * GOSSIP_MS)
        assert [observer.has_applied(node, 7) for node in (1, 2, 3)] == [True, False, False]
        network.cut.clear()
        simulation.run_until(3 * GOSSIP_MS)
        assert [observer.has_applied(node, 7) for node in (1, 2, 3)] == [True, True, True]
        for task in tasks:
            task.cancel()
        simulation.run_until(lambda: all(task.done() for task in tasks), 1_000)


def test_median_clock_excludes_nodes_with_stale_gossip() -> None:
    with Simulation(1) as simulation:
        network = GossipNetwork(simulation, 3)
        gossip = network.gossip[1]
        assert gossip.median_clock_ms([1, 2, 3]) is None
        network.deliver_clock(1, 2, 5_000)
        here = simulation.world("node1").clock.wall_ms()
        assert gossip.median_clock_ms([1, 2, 3]) == min(here, 5_000)
        simulation.run_until(STALE_MS + 1.0)
        assert gossip.median_clock_ms([1, 2, 3]) is None
        assert gossip.median_clock_ms([1]) == simulation.world("node1").clock.wall_ms()


@settings(max_examples=100, deadline=None)
@given(st.lists(st.integers(0, 10_000), min_size=1, max_size=7), st.sets(st.integers(0, 6)))
def test_the_clock_never_runs_ahead_of_the_median(clocks: list[int], silent: set[int]) -> None:
    """The estimated cluster time never exceeds the median clock, whatever the clocks of silent nodes are."""
    with Simulation(1) as simulation:
        network = GossipNetwork(simulation, 1)
        heard = [node for node in range(len(clocks)) if node not in silent]
        for node in heard:
            network.deliver_clock(1, node + 10, clocks[node])
        median = network.gossip[1].median_clock_ms(node + 10 for node in range(len(clocks)))
        if len(heard) * 2 <= len(clocks):
            assert median is None
            return
        behind = [clock if node not in silent else -1 for node, clock in enumerate(clocks)]
        assert median == statistics.median_low(behind)
        if not silent:
            assert median == statistics.median_low(clocks)
