"""A backup repeats its capture for a limited time, and commands on a lagging node act on the cluster's latest state."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from iotdb_cluster.backup import creation, retries
from iotdb_cluster.backup.repository.writer import SnapshotWriter
from iotdb_cluster.common.errors import CallerError, CorruptData, NoRoom, Status
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.partial_restores import RestoreSubject
from tests.backup.scenario import Plant
from tests.support.simulated_backups import run_job
from tests.support.simulated_sessions import SqlSession


@patch.object(retries, "RETRY_MS", 1)
@patch.multiple(creation, BACKUP_ATTEMPTS_MAX=2, REPAIR_ATTEMPTS_MAX=3)
def test_failures_of_nodes_and_of_replicas_have_separate_limits() -> None:
    async def fail_first(*arguments: Any) -> Any:
        if errors:
            raise errors.pop(0)
        return await write(*arguments)

    write = SnapshotWriter.write
    node, replica = CallerError(Status.NO_CONNECTION, "node"), CallerError(Status.WRITE_PROCESS_REJECT, "replica")
    with Plant(2, 2) as plant, patch.object(SnapshotWriter, "write", fail_first):
        for errors, failure in (
            ([node, node], "node"),
            ([replica] * 3, "replica"),
            ([CorruptData("index")], "index"),
            ([CallerError(Status.ILLEGAL_PARAMETER, "option")], "option"),
            ([replica, node, NoRoom("full"), replica], ""),
        ):
            assert (run_job(plant, "backup", repository="/backup")["failure"], errors) == (failure, [])
            assert len(plant.state().backups.completed) == (not failure)


@patch("iotdb_cluster.cluster.replicas.meta_access.SETTLE_MS", 20)
def test_commands_on_a_lagging_node_wait_for_the_latest_meta_state() -> None:
    @contextmanager
    def lagging() -> Iterator[None]:
        network.partition([f"node{follower}"], [f"node{number}" for number in plant.numbers if number != follower])
        yield
        assert plant.nodes[follower].context.meta.state.applied < plant.state().applied
        plant.simulation.loop.call_later(0.2, network.heal)

    with Plant(3, 3) as plant:
        network, leader = plant.simulation.network, plant.leader(0)
        follower = leader % 3 + 1
        sql = SqlSession(plant, leader)
        with lagging():
            sql("CREATE TABLE n (site TAG)")
        assert not run_job(plant, "backup", follower)["failure"]
        with lagging():
            sql("DROP TABLE n")
        job = run_job(plant, "restore", follower, directory="/backup", database="plant", table="n")
        assert (job["failure"], sql("SELECT * FROM n")) == ("", [])
        with lagging():
            node = plant.nodes[leader].context
            begin = commands.BeginPartialRestore(RestoreSubject("other", "plant", "m", ""), "")
            plant.run(node.meta.propose(begin, node.deadline(1_000)))
        assert plant.send_command(follower, "abort-restore", database="Plant", table="M") == {"aborted": ["plant.m"]}
