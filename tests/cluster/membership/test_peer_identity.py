"""Nodes talk only to the intended members, whoever has their addresses and however slow DNS is."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from iotdb_cluster.cluster.membership.registration import Registration
from iotdb_cluster.cluster.transport import Introduction, wrong_peer_error
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import MetaState, commands
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import (
    CLIENT_PORT,
    PARTITION_MS,
    WrittenPoints,
    node_main,
    node_name,
    node_settings,
    until_serving,
    verify,
)
from tests.support.simulated_cluster import Trial

LAB = "node9"  # the only node of another cluster
PARTITIONS = 12


def write(trial: Trial, name: str, written: WrittenPoints, offset: int) -> int:
    """Write a point into each of several partitions, and return how many were acknowledged."""

    async def is_acknowledged(time: int) -> bool:
        client = SimulatedClient(trial.world, name, CLIENT_PORT)
        try:
            await written.insert(client, "root.plant.d.s", time, float(offset))
        except CallerError:
            return False
        finally:
            client.disconnect()
        return True

    return sum(trial.run(is_acknowledged(partition * PARTITION_MS + offset)) for partition in range(PARTITIONS))


def wait_for(trial: Trial, *names: str) -> None:
    trial.run(until_serving(trial.world, names))


def put_lab_at(trial: Trial, number: int) -> WrittenPoints:
    """Start another cluster with a longer history, and move it to the address of a member, which stops."""
    simulation = trial.simulation
    written = WrittenPoints()
    simulation.add_node(LAB, node_main(node_settings(LAB, [LAB], replication=1)))
    for offset in range(100, 103):
        wait_for(trial, LAB)
        assert write(trial, LAB, written, offset) == PARTITIONS
        simulation.crash(LAB)
        simulation.restart(LAB)
    trial.crash(number)
    simulation.network.names.swap(node_name(number), LAB)
    simulation.run_until(6_000)
    return written


def findings(trial: Trial, number: int) -> str:
    row = next(row for row in trial.send_command(number, "checkup")["nodes"] if row["id"] == number)
    assert row["report"]["unreached"] == []  # for these, doctor would blame the firewall
    return str(row["report"]["line_findings"])


def cluster_ids(trial: Trial) -> set[str]:
    return {node.context.meta.state.cluster.id for node in trial.built()}


async def stay_anonymous(_: Registration) -> None:
    """Replace `identify_cluster`, as in a cluster whose upgrade is not complete."""


@pytest.mark.parametrize(("replication", "has_identity"), [(1, True), (3, True), (1, False)])
def test_foreign_node_at_the_address_of_a_member_takes_no_writes_and_is_not_harmed(
    replication: int, has_identity: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_identity:
        monkeypatch.setattr(Registration, "identify_cluster", stay_anonymous)
    with Trial(1, replication=replication, write_timeout_ms=1_000) as trial:
        assert write(trial, "node2", trial.written, 1) == PARTITIONS
        lab_points = put_lab_at(trial, 1)
        assert (write(trial, "node2", trial.written, 2) == PARTITIONS) == (replication == 3)
        assert "node 1 of another cluster (node9:9003) responds instead of node 1" in findings(trial, 2)
        trial.simulation.network.names.publish()
        trial.restart(1)
        trial.verify()
        trial.run(verify(trial.world, lab_points, [LAB], lambda _: 1))


def test_member_is_replaced_while_a_foreign_node_has_its_address() -> None:
    with Trial(2) as trial:
        write(trial, "node2", trial.written, 1)
        identity = cluster_ids(trial)
        lab_points = put_lab_at(trial, 1)
        trial.changes["replaces"] = 1
        trial.add(4)
        trial.numbers = [2, 3, 4]
        trial.until(lambda: trial.state().node(1) is None and trial.state().change is None, 120_000)
        trial.crash_and_restart(4, 100)  # the foreign node, as the first seed, denies that it is a member
        trial.verify()
        assert cluster_ids(trial) == identity
        trial.run(verify(trial.world, lab_points, [LAB], lambda _: 1))


def test_swapped_addresses_are_reported_and_recover_when_dns_follows() -> None:
    with Trial(3) as trial:
        write(trial, "node1", trial.written, 1)
        trial.simulation.network.names.swap("node2", "node3")
        for number in (2, 3):
            trial.crash_and_restart(number, 0)
        trial.simulation.run_until(6_000)
        assert "node 3 (node3:9003) responds instead of node 2" in findings(trial, 1)
        assert "node 2 (node2:9003) responds instead of node 3" in str(trial.send_command(2, "checkup"))
        trial.simulation.network.names.publish()
        trial.verify()


def test_quorum_restarts_with_slow_lookups_and_an_unanswered_name() -> None:
    with Trial(4) as trial:
        dns = trial.simulation.network.names
        dns.delay_ms = 5_000
        dns.unanswered.add("node3")
        trial.lose(3)
        trial.restart_all()
        assert write(trial, "node1", trial.written, 1) == PARTITIONS
        assert "the DNS lookup of node3 has had no answer" in findings(trial, 1)
        trial.nodes[2].request_stop()
        trial.until(lambda: not trial.is_up(2), 1_000)


def test_broken_connections_reopen_while_dns_is_down() -> None:
    with Trial(5) as trial:
        trial.simulation.network.names.unanswered.update(map(node_name, trial.numbers))
        trial.simulation.network.drop_connections("node1")
        assert write(trial, "node1", trial.written, 1) == PARTITIONS


def test_each_address_of_a_name_is_tried_until_the_member_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    async def all_addresses(_: str) -> Sequence[str]:
        return ["node7", "node3", "node2", "node1"]

    with Trial(6) as trial:
        monkeypatch.setattr(trial.simulation.network.names, "resolve", all_addresses)
        trial.restart_all()
        assert write(trial, "node1", trial.written, 1) == PARTITIONS
        trial.verify()


def test_seeds_bootstrap_with_slow_and_outdated_records() -> None:
    class SwappedSeeds(Trial):
        def add(self, number: int) -> None:
            if number == 1:
                dns = self.simulation.network.names
                dns.delay_ms = 3_000
                dns.swap("node2", "node3")
                self.simulation.loop.call_later(8, dns.publish)
            super().add(number)

    with SwappedSeeds(7) as trial:
        assert [node.address.host for node in trial.state().nodes] == ["node1", "node2", "node3"]
        assert write(trial, "node3", trial.written, 1) == PARTITIONS
        trial.verify()


def test_member_that_missed_the_identity_and_a_join_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Registration, "identify_cluster", stay_anonymous)
    with Trial(8) as trial:
        write(trial, "node1", trial.written, 1)
        assert cluster_ids(trial) == {""}
        trial.crash(3)
        monkeypatch.undo()
        trial.until(lambda: "" not in cluster_ids(trial))
        (identity,) = cluster_ids(trial)
        trial.add(4)
        trial.numbers.append(4)
        wait_for(trial, "node4")
        trial.restart(3)
        trial.until(lambda: trial.state().change is None, 120_000)
        trial.decide(commands.IdentifyCluster("later"))
        trial.restart_all()
        trial.verify()
        assert cluster_ids(trial) == {identity} == {MetaState.load(trial.state().dump()).cluster.id}


def test_member_follows_a_leader_that_joined_while_it_was_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Registration, "identify_cluster", stay_anonymous)
    with Trial(10) as trial:
        trial.crash(3)
        trial.add(4)
        trial.until(lambda: 4 in trial.groups(0) and 4 in trial.groups(0)[4].raw.conf_state.voters)
        for _ in range(30):
            trial.until(lambda: trial.leader(0) != 0)
            if trial.leader(0) != 4:
                trial.crash_and_restart(trial.leader(0), 3_000)
        trial.restart(3)
        wait_for(trial, "node3")
        assert trial.leader(0) == 4


def test_forced_recovery_keeps_the_identity() -> None:
    with Trial(9) as trial:
        identity = cluster_ids(trial)
        trial.lose(2)
        trial.lose(3)
        trial.simulation.run_until(5_000)
        trial.send_command(1, "force-meta", accept_loss=True)
        trial.until(lambda: trial.state().is_excluded(2))
        assert cluster_ids(trial) == identity != {""}


@pytest.mark.parametrize(
    ("own_id", "other_id", "other_knows", "other_seeds", "expected"),
    [
        ("a", "a", {2: 20}, "", ""),
        ("a", "b", {2: 20}, "seeds", "of another cluster"),
        ("a", "b", {2: 20, 1: 10}, "", ""),
        ("a", "a", {2: 21}, "seeds", "with other directories"),
        ("", "a", {2: 20}, "", ""),
        ("", "", {2: 21, 3: 31}, "seeds", "of another cluster"),
        ("", "", {4: 40, 1: 10}, "", ""),
        ("", "", {4: 40, 1: 11}, "seeds", "of another cluster"),
        ("a", "", {3: 30}, "seeds", ""),
        ("a", "", {3: 30}, "other seeds", "of another cluster"),
    ],
)
def test_evidence_for_the_intended_member(
    own_id: str, other_id: str, other_knows: dict[int, int], other_seeds: str, expected: str
) -> None:
    known = {1: 10, 2: 20}
    node, incarnation = next(iter(other_knows.items()))
    caller = Introduction("one:1", 1, 10, own_id, known, "seeds", node, known.get(node, 0))
    error = wrong_peer_error(caller, Introduction("other:1", node, incarnation, other_id, other_knows, other_seeds))
    assert (error is None) == (not expected)
    assert expected in str(error)


@pytest.mark.parametrize("data", [b"{}", b"\xff", b'{"name": "\xff"}', b'{"x":' + b"[" * 60_000], ids=len)
def test_invalid_introduction_is_refused(data: bytes) -> None:
    with pytest.raises(CallerError, match="introduction is invalid"):
        Introduction.decode(data)
