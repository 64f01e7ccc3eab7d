"""Backups, restores and prunes while another node lags, or while slots move to it."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.backup.repository.writer import SnapshotWriter
from iotdb_cluster.cluster.replicas import ReplicaComparison
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.partial_restores import RestoreSubject
from tests.backup.scenario import Fleet, Plant
from tests.support.simulated_backups import wait_for_job


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with Fleet() as cluster:
        cluster.write(range(4), 40)
        yield cluster


def add_node(fleet: Fleet) -> None:
    fleet.add(2)
    fleet.numbers.append(2)
    fleet.until(lambda: bool(fleet.state().moves))


def test_a_backup_is_refused_while_slots_move(fleet: Fleet) -> None:
    add_node(fleet)
    assert "slots are being moved" in fleet.failure("backup")
    assert fleet.snapshots() == []


def test_a_backup_fails_if_slots_have_moved_while_it_pinned_the_groups(fleet: Fleet) -> None:
    with fleet.stalled((ReplicaComparison, "confirm_group"), "backup"):
        add_node(fleet)
        fleet.poll(fleet.is_settled)
    assert "slots were moved during the backup" in wait_for_job(fleet)["failure"]
    assert fleet.snapshots() == []


def test_slots_can_move_once_the_groups_are_pinned(fleet: Fleet) -> None:
    pinned_rows = fleet.model
    with fleet.stalled((SnapshotWriter, "write"), "backup"):
        add_node(fleet)
        fleet.write(range(4), 40)
        fleet.poll(fleet.is_settled)
    assert not wait_for_job(fleet)["failure"]
    assert fleet.restored_rows() == pinned_rows


def test_a_lagging_node_does_not_prune_the_snapshot_of_an_incomplete_restore() -> None:
    with Plant(3, 3) as plant, plant.shared_mount():
        for week in range(3):
            plant.write([week])
            plant.job("backup")
        needed, unneeded, newest = plant.snapshots()
        network, leader = plant.simulation.network, plant.leader(0)
        follower = leader % 3 + 1
        network.partition([f"node{follower}"], [f"node{number}" for number in plant.numbers if number != follower])
        node = plant.nodes[leader].context
        begin = commands.BeginPartialRestore(RestoreSubject(needed, "plant", "m", ""), "")
        plant.run(node.meta.propose(begin, node.deadline(1_000)))
        plant.simulation.loop.call_later(0.2, network.heal)
        result = plant.job("prune", follower, keep_last=1)
        assert (result["kept"], result["removed"]) == ([needed, newest], [unneeded])

        # Without a quorum, a node prunes by what it knows, because that may be the way to free its disk.
        for number in set(plant.numbers) - {follower}:
            plant.crash(number)
        assert plant.job("prune", follower, keep_last=1)["kept"] == [needed, newest]
