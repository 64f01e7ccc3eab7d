"""A removed node detects its removal without being notified."""

from __future__ import annotations

import dataclasses
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.membership.admin_api import MembershipApi
from iotdb_cluster.cluster.transport import Calls, NodePeers, PeerMethod, messages
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import NodeRecord, commands
from tests.cluster.membership.test_forced_meta_recovery import RecoveryTrial
from tests.simulator.nodes import META_PORT, node_name
from tests.support.raft_drivers import context_of
from tests.support.simulated_cluster import Trial


class RemovalTrial(Trial):
    """An idle simulated cluster from which nodes can be removed."""

    removes = True

    def remove(self, number: int, dead: int) -> None:
        self.decide(commands.LeaveNode(number, dead))
        self.until(lambda: self.state().node(number) is None)


def test_removed_node_exits_even_if_the_removal_notice_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """A removed node exits even if the notice of its removal is lost.

    A non-voter never campaigns, so it would otherwise keep its last known leader forever.
    """
    call = NodePeers.call_address

    async def silent(self: NodePeers, address: NodeAddress, method: PeerMethod[Any, Any], *args: Any) -> Any:
        if method is messages.DECOMMISSION:
            raise UNREACHABLE
        return await call(self, address, method, *args)

    monkeypatch.setattr(NodePeers, "call_address", silent)
    with RemovalTrial(5, replication=2) as trial:
        trial.remove(3, 0)
        trial.until(lambda: 3 in trial.removed(), 20_000)
        assert "node 3 was removed" in trial.removed()[3]


def test_node_removed_while_down_exits_after_restart() -> None:
    """A node that was removed while it was down exits after its restart.

    In a new cluster, the restarted node has no applied meta state and no leader contacts it.
    """
    with RemovalTrial(5, replication=2) as trial:
        trial.crash(3)
        trial.remove(3, 1)
        trial.restart(3)
        trial.until(lambda: 3 in trial.removed(), 30_000)
        assert "node 3 was removed" in trial.removed()[3]


SEEDS = tuple(NodeAddress("there", 9003 + 2 * index, 40010 + 2 * index, 55560 + index) for index in range(3))
UNREACHABLE = CallerError(Status.NO_CONNECTION, "connection refused")


def member(responses: dict[NodeAddress, messages.MemberList], addresses: dict[int, NodeAddress]) -> MembershipApi:
    """Build the membership API of node 3, with the given seed responses and cached peer addresses."""

    async def call(*_: Any) -> Any:
        raise UNREACHABLE

    async def call_address(address: NodeAddress, *_: Any) -> messages.MemberList:
        if address not in responses:
            raise UNREACHABLE
        return responses[address]

    nodes = [
        NodeRecord(number, NodeAddress("old", 9003, 40010, 55560), incarnation=100 + number) for number in (1, 2, 3)
    ]
    state = SimpleNamespace(bootstrapped=True, nodes=nodes, node=lambda number: nodes[number - 1])
    meta: Any = SimpleNamespace(state=state)
    peers: Any = SimpleNamespace(call=call, call_address=call_address)
    settings = Settings(address=SEEDS[2], seeds=SEEDS, directory="/d")
    world: Any = SimpleNamespace(clock=SimpleNamespace(monotonic_ms=lambda: 0.0))
    nothing: Any = None
    node = context_of(world, settings=settings, meta=meta, calls=Calls(3, peers), addresses=addresses)
    return MembershipApi(node, peers, nothing, nothing, nothing)


async def test_removal_check_falls_back_to_the_seeds_if_all_members_are_unreachable(
    caplog: pytest.LogCaptureFixture,
) -> None:
    nodes, addresses = [(2, 102, 5, *SEEDS[1])], dict[int, NodeAddress]()
    removed = messages.MemberList(True, nodes)
    assert await member({SEEDS[1]: removed}, {})._was_removed()
    assert not await member({SEEDS[2]: removed}, {})._was_removed()  # its own address
    assert not await member({SEEDS[1]: messages.MemberList(False, nodes)}, addresses)._was_removed()
    assert addresses == {2: SEEDS[1]}  # the new address is cached
    assert len(caplog.messages) == 1  # from the case with no reachable seed
    caplog.clear()
    addresses.clear()
    strange = messages.MemberList(True, [(2, 7, 9, *SEEDS[1])])  # of another cluster that has the same name
    other = member({SEEDS[0]: strange}, addresses)
    for _ in range(2):
        assert not await other._was_removed()
    (text,) = caplog.messages
    assert "list one of them in seed_nodes" in text
    assert addresses == {}


class RelocationTrial(RecoveryTrial):
    """A simulated cluster whose nodes can restart on other ports, with updated seed lists."""

    def __init__(self, seed: int, nodes: int, replication: int) -> None:
        self.elsewhere: set[int] = set()
        super().__init__(seed, nodes, replication=replication)

    def settings(self, number: int) -> Settings:
        settings = super().settings(number)

        def current_address(position: int, address: NodeAddress) -> NodeAddress:
            moved = address._replace(meta_port=address.meta_port + 50, data_port=address.data_port + 50)
            return moved if position in self.elsewhere else address

        seeds = tuple(current_address(position, seed) for position, seed in enumerate(settings.seeds, 1))
        return dataclasses.replace(settings, address=current_address(number, settings.address), seeds=seeds)

    def move(self, number: int) -> None:
        """Restart one node on other ports and wait until it serves."""
        self.elsewhere.add(number)
        self.crash_and_restart(number, 100)
        self.until(lambda: number in self.nodes and self.nodes[number].serving)


@pytest.mark.slow
def test_cluster_restarts_after_all_nodes_change_their_ports() -> None:
    """A cluster restarts after all nodes change their ports, including a non-seed that joined later."""
    with RelocationTrial(8, nodes=3, replication=3) as trial:
        trial.add(4)
        trial.numbers.append(4)
        trial.until_serving()
        trial.until(lambda: trial.state().change is None, 240_000)
        trial.elsewhere |= set(trial.numbers)
        trial.restart_all()
        ports = {node.id: node.address.meta_port for node in trial.state().nodes}
        assert ports == dict.fromkeys(trial.numbers, META_PORT + 50)
        trial.wait_for_writes()
        trial.verify()


def test_removed_node_detects_its_removal_through_the_seeds_after_all_members_moved() -> None:
    with RelocationTrial(6, replication=3, nodes=4) as trial:
        trial.stop = True  # no load
        trial.execute("CREATE SNAPSHOT FOR SCHEMA")
        trial.lose(4)
        trial.remove(1, 4)
        for number in (1, 2, 3):
            trial.move(number)
        trial.restart(4)
        trial.until(lambda: 4 in trial.removed())


def test_node_removed_while_down_exits_even_if_most_seeds_are_unreachable() -> None:
    with RecoveryTrial(7, replication=3, nodes=4) as trial:
        trial.stop = True  # no load
        trial.lose(4)
        trial.remove(1, 4)
        trial.simulation.network.block(node_name(4), node_name(1))  # two seeds are unreachable at its start
        trial.simulation.network.block(node_name(4), node_name(2))
        trial.restart(4)
        trial.until(lambda: 4 in trial.removed())
