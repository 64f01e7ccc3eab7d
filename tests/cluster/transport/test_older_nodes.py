"""A request that an older node does not understand fails with an error that names the unfinished upgrade."""

from __future__ import annotations

import asyncio

import pytest

from iotdb_cluster.cluster.transport import READ_SCHEMA, ReadSchema
from iotdb_cluster.cluster.transport.methods import PeerMethod
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL
from iotdb_cluster.query.metadata.schema_reads import HasTag, SchemaRead
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT, node_name
from tests.support.simulated_cluster import Trial


class FutureRead(SchemaRead[int], frozen=True):
    """A read that the receiver cannot decode."""


def mixed_cluster(monkeypatch: pytest.MonkeyPatch, level: int) -> tuple[Trial, int, int]:
    """Return a cluster whose nodes registered with this level, the leader of root.a's schema, and another node."""
    monkeypatch.setattr("iotdb_cluster.cluster.membership.registration.LEVEL", level)
    trial = Trial(1, replication=1)  # so that the other node cannot read a replica of its own
    trial.execute("INSERT INTO root.a.d(timestamp, v) VALUES (1, 1.5)")
    state = trial.state()
    leader = trial.leader(state.owner_of_slot(state.slot_map.schema_slot_of("root.a"))[0].id)
    return trial, leader, leader % 3 + 1


def select(trial: Trial, node: int, version: str | None) -> dict[int, float]:
    client = SimulatedClient(trial.world, node_name(node), CLIENT_PORT, version=version)
    return dict(trial.run(client.points("root.a.d.v")))


def test_a_leader_of_the_previous_release_serves_both_dialects(monkeypatch: pytest.MonkeyPatch) -> None:
    trial, _, other = mixed_cluster(monkeypatch, PREVIOUS_LEVEL)
    with trial:
        assert select(trial, other, "V_1_0") == select(trial, other, None) == {1: 1.5}


@pytest.mark.parametrize("unknown", ["call", "request", "response"])
def test_request_unsupported_by_an_older_node_advises_finishing_the_upgrade(
    unknown: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if unknown == "call":
        monkeypatch.setattr(PeerMethod, "names", PeerMethod.names - {READ_SCHEMA.name})
    trial, leader, other = mixed_cluster(monkeypatch, PREVIOUS_LEVEL)
    with trial:
        calls = trial.nodes[leader].context.calls
        if unknown == "response":
            calls.serve(READ_SCHEMA, lambda *_: asyncio.sleep(0, {"another": "form"}))
        request = ReadSchema.of(leader, "weak", [], FutureRead() if unknown == "request" else HasTag(""))
        with pytest.raises(CallerError, match=f"node {leader} runs an older release.*finish the upgrade"):
            trial.run(trial.nodes[other].context.send(leader, READ_SCHEMA, request, 1_000))
