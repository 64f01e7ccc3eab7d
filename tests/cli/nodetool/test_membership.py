"""Tests the output and exit codes of the commands that add, remove and replace nodes, with real processes."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster, LoopbackNode
from iotdb_cluster.cli.nodetool.remove import main as remove_main
from tests.support import processes
from tests.support.commands import run_iotdb
from tests.support.manual_nodes import ManualNodes, script
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

SETTLED_S_MAX = 180.0


class Operator(ManualNodes):
    """Starts additional nodes next to a running three-node cluster."""

    start_script = "add-node.sh"

    def __init__(self, cluster: Processes, directory: Path) -> None:
        super().__init__(directory, cluster.loopback.offset, {"start_timeout_ms": 3_000, **cluster.loopback.keys})
        self.cluster = cluster

    def nodetool_json(self, *words: str, node: int = 1) -> Any:
        run = run_iotdb("nodetool", "-p", self.cluster.member(node).nodetool_port, "--json", *words)
        assert run.returncode == 0, run.stderr
        return json.loads(run.stdout)

    def wait_until_settled(self, node: int = 1) -> None:
        deadline = time.monotonic() + SETTLED_S_MAX
        while True:
            report = self.nodetool_json("migration", node=node)
            if report["change"] is None:
                return
            assert time.monotonic() < deadline, report
            time.sleep(0.1)


@pytest.fixture
def operator(new_cluster: Callable[..., Processes], tmp_path: Path) -> Iterator[Operator]:
    cluster = new_cluster(nodes=3)
    cluster.loopback.start()
    instance = Operator(cluster, tmp_path / "beside")
    yield instance
    instance.close()


def remove(cluster: Processes, *words: str) -> subprocess.CompletedProcess[str]:
    return run_iotdb("remove", *words, "-c", cluster.member(2).conf)


# --- without a cluster ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ([], "specify the node to remove"),
        (["127.0.0.1", "many"], "specify the node to remove"),
        (["4", "-x"], "-x is not an option"),
        (["4", "-t"], "-t needs a value"),
        (["4", "-t", "soon"], "-t soon: expected a number of seconds"),
        (["4", "-c", "/nowhere"], "contains neither"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_remove_node_rejects_invalid_arguments(words: list[str], text: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert remove_main(words) == 1
    assert text in capsys.readouterr().err


def test_remove_node_exits_with_2_if_no_seed_responds(capsys: pytest.CaptureFixture[str]) -> None:
    port = 9003 + processes.free_offset()
    assert remove_main(["4", "-seed_nodes", f"127.0.0.1:{port}:1:2"]) == 2
    assert f"no cluster member could start the removal: 127.0.0.1:{port}" in capsys.readouterr().err


@pytest.mark.slow
def test_join_rejects_self_as_only_seed_and_invalid_replace_argument(tmp_path: Path) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf" / "iotdb-cluster.properties").write_text(
        "cluster_rpc_ip=127.0.0.1\ninternal_meta_port=9003\nseed_nodes=127.0.0.1:9003:40010:55560\n"
    )
    for words, text in ((["-a"], "seed_nodes names only this node"), (["--replace", "x"], "--replace needs")):
        run = script("start-node.sh", *words, "-c", tmp_path / "conf")
        assert (run.returncode, run.stdout) == (1, "")
        assert text in run.stderr
    assert os.listdir(tmp_path) == ["conf"]


# --- refusals ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_refused_membership_changes_report_reason_and_exit_code(operator: Operator) -> None:
    cluster = operator.cluster
    first, absent = cluster.member(1), operator.member(9)

    other = operator.write(4, cluster_name="other", default_replica_num=2, partition_interval=1)
    code, output = operator.fails(4)
    assert code == 3
    name = f"127.0.0.1:{other.meta_port}"
    assert f"cluster_name is 'other' at {name} and 'default' in the cluster" in output
    assert f"default_replica_num is 2 at {name} and 3 in the cluster" in output
    assert f"partition_interval is 1 at {name} and 604800 in the cluster" in output

    operator.write(4, seed_nodes=f"{first.seed},{absent.seed}")
    code, output = operator.fails(4)
    assert code == 3
    assert f"seed_nodes has ['127.0.0.1:{absent.meta_port}'] at {name}, but the cluster's members are [" in output

    operator.write(4, seed_nodes=absent.seed, start_timeout_ms=1_000)
    code, output = operator.fails(4)
    assert code == 2
    assert f"no seed node admitted this node within 1 s: 127.0.0.1:{absent.meta_port}: " in output

    operator.write(4)
    code, output = operator.fails(4, by="start-node.sh")
    assert code == 3
    assert "to add a node to a running cluster, start it with iotdb add" in output

    for target, text in (
        (
            ["127.0.0.1", str(first.meta_port)],
            "cluster size is too small, no node can be removed: 3 nodes for 3",
        ),
        (["127.0.0.1", "1"], "node 127.0.0.1:1 is not found in the cluster"),
        (["77"], "node 77 is not found in the cluster"),
    ):
        run = remove(cluster, *target)
        assert (run.returncode, run.stdout) == (3, "")
        assert text in run.stderr

    for words, text in (
        (["set-replication", "0"], "it must be greater than 0"),
        (["pause"], "no membership change is in progress"),
        (["resume"], "no membership change is in progress"),
    ):
        run = cluster.nodetool(*words)
        assert run.returncode in (2, 3)
        assert text in run.stderr


@pytest.mark.slow
def test_last_node_cannot_be_removed(new_cluster: Callable[..., Processes]) -> None:
    cluster = new_cluster(nodes=1)
    cluster.loopback.start()
    run = script("remove-node.sh", "1", "-c", cluster.member(1).conf)
    assert run.returncode == 3
    assert "refused: node 1 is the last node of the cluster: stop it instead of removing it" in run.stderr


# --- joining, replacing, leaving --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_node_joins_restarts_and_leaves_while_invalid_joins_are_refused(operator: Operator) -> None:
    cluster = operator.cluster
    peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    assert peer.run_sql("INSERT INTO root.member.d(timestamp, s) VALUES (1, 2.5)") == ["ok"]
    peer.close()

    fourth = operator.write(4)
    process = operator.start(4)
    operator.wait_for_output(4, "serves clients on port")
    operator.wait_until_settled()
    assert operator.nodetool_json("ring")["nodes"][3] == [4, fourth.seed, "normal"]
    assert sorted(count for _, count in operator.nodetool_json("slot")["groups"]) == [2_500] * 4
    for by in ("start-node.sh", "add-node.sh"):  # no other node lists node 4 as a seed
        assert operator.end(4) == 0
        process = operator.start(4, by=by)
        operator.wait_for_output(4, "serves clients on port")
    peer = TranscriptSession("127.0.0.1", fourth.client_port, {})
    assert peer.run_sql("SELECT s FROM root.member.d")[1:] == ["1 | 2.5"]
    peer.close()

    # A copy of the node's directories is refused at another address.
    fifth = operator.write(5)
    shutil.copytree(fourth.directory / "data", fifth.directory / "data")
    code, output = operator.fails(5, by="start-node.sh")
    assert code == 3
    assert f"these directories are a copy of those of node 4, which runs at 127.0.0.1:{fourth.meta_port}" in output
    shutil.rmtree(fifth.directory / "data")

    # The directories of another cluster are refused.
    _bootstrap_other_cluster(operator, fifth)
    code, output = operator.fails(5)
    assert code == 4
    assert "these directories belong to node 1 of another cluster" in output
    shutil.rmtree(fifth.directory / "data")

    # A join is refused while another change is in progress.
    fifth = operator.write(5, start_timeout_ms=4_000, default_replica_num=2)
    run = cluster.nodetool("set-replication", "2")
    assert (run.returncode, "has started" in run.stdout) == (0, True)
    paused = cluster.nodetool("pause")
    if paused.returncode == 0:  # otherwise the change has already finished
        code, output = operator.fails(5)
        assert code == 3
        assert "the previous membership change has not finished (the replication factor is changing)" in output
        run = remove(cluster, "4")
        assert (run.returncode, "the previous membership change has not finished" in run.stderr) == (3, True)
        assert "Some slots are in the state of data migration" in cluster.nodetool("migration").stdout
        assert cluster.nodetool("resume").returncode == 0
    operator.wait_until_settled()

    run = remove(cluster, f"127.0.0.1:{fourth.client_port}")
    assert run.returncode == 0, run.stderr
    assert run.stdout.splitlines()[0] == f"node 4 ({fourth.seed}) will be removed; its data is moved first"
    assert f"node 4 ({fourth.seed}) is successfully removed (" in run.stdout.splitlines()[-1]
    assert process.wait(60) == 3
    assert "node 4 was removed: it is no longer a member of the cluster" in operator.output(4)
    for by, expected_code in (("start-node.sh", 3), ("add-node.sh", 4)):  # the removed node cannot return
        code, output = operator.fails(4, by=by)
        assert code == expected_code
        assert ("is not a member of the cluster" if expected_code == 3 else "or to a removed node") in output


def _bootstrap_other_cluster(operator: Operator, member: LoopbackNode) -> None:
    """Fill a node's directories with the data of a separate cluster, then configure it for the operator's cluster."""
    operator.write(member.number, seed_nodes=member.seed, default_replica_num=1)
    operator.start(member.number, by="start-node.sh")
    operator.wait_for_output(member.number, "serves clients on port")
    assert operator.end(member.number) == 0
    operator.write(member.number, default_replica_num=1)


@pytest.mark.slow
def test_dead_node_is_replaced_by_new_node_at_same_address(
    operator: Operator, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = operator.cluster
    peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    assert peer.run_sql("INSERT INTO root.member.d(timestamp, s) VALUES (1, 2.5)") == ["ok"]
    peer.close()
    cluster.kill(3)
    third = operator.write(3)  # empty directories, the same address
    code, output = operator.fails(3, by="start-node.sh")
    assert code == 3
    assert "iotdb add --replace NODE" in output
    code, output = operator.fails(3)
    assert code == 3
    assert f"node 3 is already at 127.0.0.1:{third.meta_port}, with different data: replace it with this node" in output
    assert "(iotdb add --replace 3)" in output

    operator.start(3, "--replace", "3")
    operator.wait_for_output(3, "serves clients on port")
    operator.wait_until_settled()
    assert [(node, state) for node, _, state in operator.nodetool_json("ring")["nodes"]] == [
        (1, "normal"),
        (2, "normal"),
        (4, "normal"),
    ]
    peer = TranscriptSession("127.0.0.1", third.client_port, {})
    assert peer.run_sql("SELECT s FROM root.member.d")[1:] == ["1 | 2.5"]
    peer.close()
    assert all(row["equal"] and len(row["digests"]) == 3 for row in operator.nodetool_json("digest")["groups"])

    # The next directory is node4, but "node 4" is the replacement.
    try:
        added = script("start-cluster.sh", "--add", "--data", cluster.directory)
        ring = operator.nodetool_json("ring")["nodes"]
    finally:
        loopback = LoopbackCluster(cluster.directory)
        loopback.stop(loopback.members[3:])
    assert [node for node, address, _ in ring if address == loopback.members[3].seed] == [5]
    assert added.stdout.startswith("node 5 has joined and received its data in ")
    assert f"its directory is {loopback.directory / 'node4'}\n" in added.stdout
    assert "node 4" not in added.stdout + added.stderr
    assert capsys.readouterr().out.startswith("stopping node4 (pid ")
    assert operator.end(3) == 0


@pytest.mark.slow
def test_replacing_node_with_only_replica_requires_accept_loss(
    new_cluster: Callable[..., Processes], tmp_path: Path
) -> None:
    cluster = new_cluster(nodes=3, replication=1)
    cluster.loopback.start()
    operator = Operator(cluster, tmp_path / "beside")
    peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    for number in range(9):
        assert peer.run_sql(f"INSERT INTO root.copy{number}.d(timestamp, s) VALUES (1, {number}.5)") == ["ok"]
    peer.close()
    try:
        _replace_with_loss(operator)
    finally:
        operator.close()
    assert cluster.complaints() == []


def _replace_with_loss(operator: Operator) -> None:
    cluster = operator.cluster
    operator.write(4, default_replica_num=1)
    code, output = operator.fails(4, "--replace", "2", "--accept-loss")
    assert code == 3
    assert "node 2 is alive, so it cannot be replaced: remove it with iotdb remove" in output

    cluster.kill(2)
    operator.write(2, default_replica_num=1)  # empty directories, the same address
    code, output = operator.fails(2, "--replace", "2")
    assert code == 3
    assert "node 2 holds the only copy of 3333 slots (3334-6666) of the group headed by node 2: " in output
    assert "bring it back, or accept the loss with --accept-loss: these slots are then reset to empty" in output

    operator.start(2, "--replace", "2", "--accept-loss")
    operator.wait_for_output(2, "serves clients on port")
    report = "3333 slots whose only copy was on the dead node 2 are reset to empty (the loss was accepted)"
    assert report in operator.output(2)
    operator.wait_until_settled()
    assert [node for node, _, _ in operator.nodetool_json("ring")["nodes"]] == [1, 3, 4]
    shown = cluster.nodetool("migration").stdout
    assert "3333 slots whose only replica was on dead node 2 were recreated empty" in shown
    rows = operator.nodetool_json("digest")["groups"]
    assert rows
    assert all(row["equal"] for row in rows)
    assert operator.end(2) == 0
