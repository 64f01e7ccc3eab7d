"""On real processes, the backup schedule continues after `kill -9` of the node that ran it."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands import run_iotdb, run_nodetool
from tests.support.processes import Processes
from tests.support.write_interfaces import until

pytestmark = pytest.mark.slow

PATIENCE_S = 90


def output(cluster: Processes, *words: object, node: int = 2) -> str:
    done = run_nodetool(cluster, *words, node=node)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def sql(cluster: Processes, statement: str, node: int = 2) -> str:
    done = run_iotdb("sql", "--port", cluster.member(node).client_port, "--tables", "--format", "csv", "-e", statement)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_schedule_survives_the_loss_of_its_node_and_then_of_the_cluster(
    new_cluster: Callable[..., Processes], tmp_path: Path
) -> None:
    repository = tmp_path / "repository"
    with new_cluster(nodes=3, replication=3) as cluster:

        def status() -> Any:
            return json.loads(output(cluster, "--json", "schedule"))["schedule"]

        sql(cluster, "CREATE DATABASE plant; CREATE TABLE plant.m (v INT32); INSERT INTO plant.m VALUES (1, 10)")
        report = output(cluster, "set-schedule", "--repository", repository, "--every", "2s", "--keep-last", 3, node=1)
        assert f"a backup every 2s to {repository}\nretention: --keep-last 3\nruns on node 1" in report
        until(lambda: status()["snapshot"], PATIENCE_S)
        assert (bool(status()["snapshot"]), status()["node"]) == (True, 1)

        cluster.kill(1)
        until(lambda: status()["node"] != 1, PATIENCE_S)
        sql(cluster, "INSERT INTO plant.m VALUES (2, 20)")
        seen = {status()["snapshot"]}
        until(lambda: seen.add(status()["snapshot"]) or len(seen) > 2, PATIENCE_S)  # one may have begun earlier
        assert (len(seen), status()["node"], status()["prune_error"]) == (3, 2, "")
        assert "same file system" in run_iotdb("doctor", "-p", cluster.member(2).nodetool_port).stdout
        cluster.kill(2)
        cluster.kill(3)

    with new_cluster(nodes=1) as replacement:
        assert "resume-schedule" in output(replacement, "restore", "--repository", repository, node=1)
        assert sql(replacement, "SELECT v FROM plant.m ORDER BY time", 1).split() == ["v", "10", "20"]
        assert "paused" in output(replacement, "schedule", node=1)
        assert output(replacement, "end-schedule", node=1) == "no backups are scheduled\n"
