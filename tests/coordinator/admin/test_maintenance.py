"""Statements that go to every node, in the simulation."""

from typing import Any

import pytest

from iotdb_cluster.cluster.transport import NodePeers, messages
from iotdb_cluster.common.errors import OutcomeUnknown
from tests.support.simulated_cluster import Trial


def test_flush_is_repeated_on_a_node_whose_connection_was_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    call, lost = NodePeers.call, set[int]()

    async def lose_first_flush(peers: NodePeers, node: int, channel: Any, method: str, *arguments: Any) -> memoryview:
        if method == messages.FLUSH.name and node not in lost:
            lost.add(node)
            raise OutcomeUnknown("the connection was lost")
        return await call(peers, node, channel, method, *arguments)

    monkeypatch.setattr(NodePeers, "call", lose_first_flush)
    with Trial(1) as trial:
        trial.execute("INSERT INTO root.plant.d(time, v) VALUES (1, 1)")
        trial.execute("FLUSH")
        assert lost == {2, 3}
        assert not any(machine.data.store.memory_bytes() for machine in trial.nodes[2].context.machines.values())
