"""Tests the operator commands that recover a cluster after the permanent loss of a majority or of the only replica."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.commands import run_iotdb
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
RECOVERY_S_MAX = 60.0


def run_ok(cluster: Processes, node: int, *arguments: str) -> str:
    """Run a nodetool command that must succeed, and return its output."""
    run = run_iotdb("nodetool", "-p", cluster.member(node).nodetool_port, *arguments)
    assert run.returncode == 0, run.stderr
    return str(run.stdout)


def run_refused(cluster: Processes, node: int, *arguments: str) -> str:
    """Run a nodetool command that must be refused, and return the error message."""
    run = run_iotdb("nodetool", "-p", cluster.member(node).nodetool_port, *arguments)
    assert (run.returncode, run.stdout) == (3, ""), (arguments, run)
    assert run.stderr.startswith("refused: ")
    return run.stderr


def retry_until_ok(peer: TranscriptSession, sql: str) -> None:
    """Retry a statement until it succeeds."""
    deadline = time.monotonic() + RECOVERY_S_MAX
    while (response := peer.run_sql(sql)) != ["ok"]:
        assert time.monotonic() < deadline, response
        time.sleep(0.1)


def test_forced_recovery_restores_service_after_three_of_five_nodes_die(new_cluster: Callable[..., Processes]) -> None:
    cluster = new_cluster(nodes=5, replication=3)
    cluster.loopback.start()
    peer = TranscriptSession("127.0.0.1", cluster.ports[2], {})
    for number in range(8):
        assert peer.run_sql(f"INSERT INTO root.forced{number}.d(timestamp, s) VALUES (1, {number}.5)") == ["ok"]
    peer.close()

    assert "every member of the meta group is reachable: no forced recovery is needed" in run_refused(
        cluster, 3, "force-meta"
    )
    assert "every member of group 2 is reachable: no forced recovery is needed" in run_refused(
        cluster, 3, "force-group", "2"
    )
    assert "data group 0 does not exist" in run_refused(cluster, 3, "force-group", "0", "--accept-loss")
    cluster.kill(1)
    cluster.kill(2)
    assert "a majority of the meta group is alive: no forced recovery is needed" in run_refused(
        cluster, 3, "force-meta"
    )
    cluster.kill(4)
    assert "run iotdb nodetool force-meta first" in run_refused(cluster, 3, "force-group", "2")
    winner = 3
    text = run_refused(cluster, winner, "force-meta")
    if "run it on node 5" in text:
        winner = 5
        text = run_refused(cluster, winner, "force-meta")
    assert "the unreachable nodes [1, 2, 4] were a majority of the members [1, 2, 3, 4, 5]" in text
    assert "bring one back, or accept the loss with --accept-loss" in text
    output = run_ok(cluster, winner, "force-meta", "--accept-loss")
    assert f"the meta group has started generation 2 with the log of node {winner}" in output
    assert "excluded as dead: node 1, node 2, node 4; remove or replace each of them" in output

    assert "a majority of group 3 is alive: no forced recovery is needed" in run_refused(cluster, 5, "force-group", "3")
    for group, dead in ((1, "node 1, node 2"), (2, "node 2, node 4"), (4, "node 4, node 1"), (5, "node 1, node 2")):
        text = run_refused(cluster, 5, "force-group", str(group))
        assert "only they acknowledged in its 2000 slots (" in text
        assert "bring one back, or accept the loss with --accept-loss" in text
        output = run_ok(cluster, 5, "force-group", str(group), "--accept-loss")
        assert f"group {group} starts generation 2 without its replicas on {dead}" in output
    for node in (1, 2, 4):
        cluster.remove(node, through=5)

    for node in (3, 5):
        peer = TranscriptSession("127.0.0.1", cluster.ports[node - 1], {})
        for number in range(8):
            retry_until_ok(peer, f"INSERT INTO root.forced{number}.d(timestamp, s) VALUES ({node}, {node}.5)")
            assert f"1 | {number}.5" in peer.run_sql(f"SELECT s FROM root.forced{number}.d")
        peer.close()
    assert cluster.nodetool("digest", node=3).returncode == 0
    cluster.launch(4)
    deadline = time.monotonic() + RECOVERY_S_MAX
    while cluster.pid(4) is not None:
        assert time.monotonic() < deadline
        time.sleep(0.1)
    # The message depends on whether the node is notified or detects its removal.
    messages = ("node 4 is not a member of the cluster", "it is no longer a member of the cluster")
    assert any(text in cluster.log(4) for text in messages)
    assert cluster.complaints() == []


def test_removing_dead_node_with_only_replica_requires_accept_loss(new_cluster: Callable[..., Processes]) -> None:
    cluster = new_cluster(nodes=3, replication=1)
    cluster.loopback.start()
    peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    for number in range(9):
        assert peer.run_sql(f"INSERT INTO root.copy{number}.d(timestamp, s) VALUES (1, {number}.5)") == ["ok"]
    cluster.kill(2)

    def remove(*arguments: str) -> subprocess.CompletedProcess[str]:
        conf = cluster.member(1).conf
        return subprocess.run(
            [str(ROOT / "sbin" / "start-node.sh"), "-r", "2", *arguments, "-c", str(conf)],
            capture_output=True, text=True, timeout=120, check=False,
        )  # fmt: skip

    run = remove()
    assert (run.returncode, run.stdout) == (3, "")
    assert "node 2 holds the only copy of 3333 slots (3334-6666) of the group headed by node 2: " in run.stderr
    assert "bring it back, or accept the loss with --accept-loss: these slots are then reset to empty" in run.stderr
    assert cluster.nodetool("migration").stdout.startswith("No slots are in the state of data migration")
    run = remove("--accept-loss")
    assert run.returncode == 0, run.stderr
    assert "3333 slots whose only replica was on this node are recreated empty" in run.stdout
    message = cluster.nodetool("migration").stdout
    assert "3333 slots whose only replica was on dead node 2 were recreated empty" in message
    kept = 0
    for number in range(9):
        retry_until_ok(peer, f"INSERT INTO root.copy{number}.d(timestamp, s) VALUES (2, 2.5)")
        rows = peer.run_sql(f"SELECT s FROM root.copy{number}.d")[1:]
        assert rows in (["2 | 2.5"], ["1 | " + f"{number}.5", "2 | 2.5"])
        kept += len(rows) == 2
    assert 0 < kept < 9
    peer.close()
    message = "3333 slots whose only copy was on the dead node 2 are reset to empty"
    assert message in cluster.log(1) + cluster.log(3)
    assert cluster.complaints() == []
