"""Tests the exit codes and messages of start-node.sh and stop-node.sh, and manually configured clusters."""

import json
import os
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from iotdb_cluster.cli.client.admin_client import send_admin_request
from tests.support import processes
from tests.support.commands import run_iotdb
from tests.support.manual_nodes import ManualNodes, script
from tests.support.replay import TranscriptSession


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[ManualNodes]:
    manual_nodes = ManualNodes(tmp_path, processes.free_offset(), processes.KEYS, "localhost")
    yield manual_nodes
    manual_nodes.close()


# --- arguments and configuration: exit code 1 -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["-nonsense"], "-nonsense is not an option"),
        (["-internal_meta_port"], "-internal_meta_port needs a value"),
        (["-cluster_rpc_port", "many"], "cluster_rpc_port=many: expected a port from 1 to 65535"),
        (["-internal_data_port", "70000"], "internal_data_port=70000: expected a port from 1 to 65535"),
        (["-seed_nodes", "127.0.0.1"], "seed node '127.0.0.1': expected host:meta_port:data_port:client_port"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_start_node_rejects_invalid_option(nodes: ManualNodes, words: list[str], text: str) -> None:
    run = script("start-node.sh", "-c", nodes.write(1).conf, *words)
    assert (run.returncode, run.stdout) == (1, "")
    assert text in run.stderr
    assert "Traceback" not in run.stderr


def test_invalid_config_value_is_reported_with_file_and_line(nodes: ManualNodes) -> None:
    conf = nodes.write(1, default_replica_num="three").conf
    lines = (conf / "iotdb-cluster.properties").read_text().splitlines()
    line = lines.index("default_replica_num=three") + 1
    run = script("start-node.sh", "-c", conf)
    assert run.returncode == 1
    assert f"iotdb-cluster.properties:{line}: default_replica_num=three" in run.stderr


def test_disabling_raft_log_persistence_is_rejected(nodes: ManualNodes) -> None:
    run = script("start-node.sh", "-c", nodes.write(1, is_enable_raft_log_persistence="false").conf)
    assert run.returncode == 1
    assert "is_enable_raft_log_persistence=false is not supported" in run.stderr


@pytest.mark.slow
def test_start_node_rejects_directory_without_config_files(tmp_path: Path) -> None:
    for directory in (tmp_path, tmp_path / "nowhere"):
        run = script("start-node.sh", "-c", directory)
        assert run.returncode == 1
        assert f"{directory} contains neither" in run.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_new_node_missing_from_seed_list_exits_with_3(nodes: ManualNodes) -> None:
    nodes.write(1, seed_nodes=f"{nodes.member(2).seed},{nodes.member(3).seed}")
    code, output = nodes.fails(1)
    assert code == 3
    assert "is not among the seed nodes" in output


# --- one node ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_running_node_blocks_second_start_and_stops_cleanly(nodes: ManualNodes) -> None:
    member = nodes.write(1, seeds=1, default_replica_num=1)
    first = nodes.start(1)
    nodes.until_serving(1)
    assert member.pid == first.pid

    code, output = nodes.fails(1)  # the same directory again
    assert code == 4
    assert f"is in use by the node with pid {first.pid}" in output
    assert nodes.serves(1)

    other = nodes.write(2, seeds=1, cluster_rpc_port=member.client_port, internal_meta_port=member.meta_port)
    run = script("start-node.sh", "-c", other.conf)  # its ports are taken
    assert run.returncode == 1
    assert "Traceback" not in run.stdout
    assert str(member.meta_port) in run.stdout

    stopped = script("stop-node.sh", member.conf)
    assert (stopped.returncode, stopped.stdout) == (0, f"the node (pid {first.pid}) has stopped\n")
    assert first.wait(5) == 0
    assert not (member.directory / "node.pid").exists()
    again = script("stop-node.sh", member.conf)
    assert (again.returncode, again.stdout) == (1, "No IoTDB server to stop\n")


@pytest.mark.slow
def test_a_node_is_stopped_by_its_nodetool_port(nodes: ManualNodes) -> None:
    port = nodes.write(1, seeds=1).nodetool_port
    nodes.start(1, "-default_replica_num", "1")
    nodes.until_serving(1)
    stopped = script("stop-node.sh", "-p", port)
    assert (stopped.returncode, stopped.stderr) == (0, "")
    assert nodes.ended(1)[0] == 0
    assert script("stop-node.sh", "-p", port).returncode == 1


@pytest.mark.slow
def test_sigterm_ends_a_node_that_waits_for_its_seeds(nodes: ManualNodes) -> None:
    nodes.write(1)
    process = nodes.start(1)
    nodes.wait_for_output(1, "waiting for a quorum of the seed nodes (1 of 3 are up); missing:")
    process.terminate()
    assert process.wait(5) == 0
    assert "Traceback" not in nodes.output(1)


@pytest.mark.slow
def test_nodetool_status_lists_missing_seed_nodes(nodes: ManualNodes) -> None:
    member = nodes.write(1)
    nodes.write(2)
    nodes.start(1)
    nodes.wait_for_output(1, "missing")
    run = script("nodetool.sh", "-p", member.nodetool_port, "status")
    missing = ", ".join(f"{nodes.host}:{nodes.member(number).meta_port}" for number in (2, 3))
    assert (run.returncode, run.stdout) == (
        0,
        "The cluster is being created.\n"
        f"This node is waiting for a quorum of the seed nodes (1 of 3 are up); missing: {missing}.\n",
    )
    assert not nodes.serves(1)
    nodes.start(2)
    nodes.until_serving(1, 2)


@pytest.mark.slow
def test_stale_pid_file_is_ignored(nodes: ManualNodes) -> None:
    member = nodes.write(1, seeds=1, default_replica_num=1)
    (member.directory / "node.pid").write_text(f"{os.getpid()}\n")  # the test's own process, which must not be stopped
    assert script("stop-node.sh", member.conf).returncode == 1
    nodes.start(1)
    nodes.until_serving(1)
    assert member.pid == nodes.running[1].pid


# --- three nodes ------------------------------------------------------------------------------------------------------


def insert(port: int, time_ms: int) -> list[str]:
    peer = TranscriptSession("127.0.0.1", port, {})
    response: list[str] = peer.run_sql(f"INSERT INTO root.hand.d1(timestamp, s1) VALUES ({time_ms}, {time_ms})")
    peer.close()
    return response


def rows(port: int) -> list[str]:
    peer = TranscriptSession("127.0.0.1", port, {})
    response: list[str] = peer.run_sql("SELECT s1 FROM root.hand.d1")
    peer.close()
    return response[1:]


@pytest.mark.slow
def test_cluster_bootstraps_with_quorum_admits_late_seed_and_refuses_wiped_node(nodes: ManualNodes) -> None:
    for number in (1, 2, 3):
        nodes.write(number)
    nodes.start(3)
    time.sleep(1.5)  # one node is not a quorum
    assert nodes.running[3].poll() is None
    assert not nodes.serves(3)
    nodes.start(1)
    nodes.until_serving(3, 1)
    assert insert(nodes.member(3).client_port, 1) == ["ok"]

    nodes.start(2)
    nodes.until_serving(2)
    assert insert(nodes.member(2).client_port, 2) == ["ok"]
    assert rows(nodes.member(2).client_port) == ["1 | 1.0", "2 | 2.0"]

    began = time.monotonic()
    nodes.running[2].send_signal(signal.SIGTERM)
    assert nodes.running[2].wait(5) == 0
    print(f"SIGTERM to the end: {time.monotonic() - began:.2f} s")
    shutil.rmtree(nodes.directory / "node2" / "data")
    code, output = nodes.fails(2)
    assert code == 3
    assert "lists this node as a member that had data, but its disks are now empty" in output
    assert insert(nodes.member(1).client_port, 3) == ["ok"]  # the other nodes keep serving


@pytest.mark.slow
def test_seed_config_mismatch_reports_key_and_both_values(nodes: ManualNodes) -> None:
    nodes.write(1, default_replica_num=2)
    nodes.write(2, default_replica_num=3)
    nodes.start(1)
    nodes.start(2)
    for number in nodes.wait_for_any_exit():  # the first node to connect is refused; the other waits for a quorum
        code, output = nodes.ended(number)
        assert code == 3
        local, remote = (2, 3) if number == 1 else (3, 2)
        assert f"default_replica_num is {local} on this node and {remote} on the other node" in output


@pytest.mark.slow
def test_seed_with_different_cluster_name_is_refused(nodes: ManualNodes) -> None:
    nodes.write(1, cluster_name="one")
    nodes.write(2, cluster_name="two")
    nodes.start(1)
    nodes.start(2)
    for number in nodes.wait_for_any_exit():
        code, output = nodes.ended(number)
        assert code == 3
        assert "'one'" in output
        assert "'two'" in output


# --- a corrupt log ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_node_whose_log_segments_were_deleted_exits_with_advice(nodes: ManualNodes) -> None:
    nodes.write(1, seeds=1, default_replica_num=1)
    nodes.start(1)
    nodes.until_serving(1)
    peer = TranscriptSession("127.0.0.1", nodes.member(1).client_port, {})
    assert peer.run_sql("INSERT INTO root.loss.d(timestamp, s) VALUES (1, 1)") == ["ok"]
    assert peer.run_sql("FLUSH") == ["ok"]
    peer.close()
    nodes.running[1].terminate()
    nodes.running[1].wait()
    for path in (nodes.directory / "node1").rglob("*.log"):
        path.unlink()
    code, output = nodes.fails(1)
    assert code == 4
    assert "write-ahead log (segment-*.log) is missing" in output
    assert "restore a backup" in output
    assert "Traceback" not in output


@pytest.mark.slow
@pytest.mark.parametrize(("flushed", "left"), [(False, 3), (True, 6)], ids=["only in the log", "in files too"])
def test_node_with_corrupt_log_starts_only_with_accept_loss(nodes: ManualNodes, flushed: bool, left: int) -> None:
    nodes.write(1, seeds=1, default_replica_num=1)
    nodes.start(1)
    nodes.until_serving(1)
    peer = TranscriptSession("127.0.0.1", nodes.member(1).client_port, {})
    for time_ms in range(1, 7):
        assert peer.run_sql(f"INSERT INTO root.loss.d(timestamp, s) VALUES ({time_ms}, {time_ms})") == ["ok"]
    if flushed:
        assert peer.run_sql("FLUSH") == ["ok"]
    peer.close()
    nodes.running[1].kill()
    nodes.running[1].wait()
    log = nodes.directory / "node1" / "data" / "wal"
    dump = run_iotdb("raft-log", "--json", "-d", log)
    items = [json.loads(line) for line in dump.stdout.splitlines()]
    inserts = [item["index"] for item in items if item["what"] == "entry" and "insert of" in item["text"]]
    appends = {item["first"]: item["batch"] for item in items if item["what"] == "record" and item["kind"] == "append"}
    batch = next(f for f in items if f["what"] == "batch" and f["sequence"] == appends[inserts[3]])
    with Path(batch["path"]).open("r+b") as segment:
        segment.seek(batch["offset"] + batch["bytes"] - 1)
        last = segment.read(1)[0]
        segment.seek(-1, 1)
        segment.write(bytes([last ^ 1]))
    assert run_iotdb("raft-log", log).returncode == 4
    code, output = nodes.fails(1)
    assert code == 4
    assert f"{batch['path']} offset {batch['offset']}" in output
    assert "--accept-loss" in output
    for words in (["--accept-loss"], []):
        nodes.start(1, *words)
        nodes.until_serving(1)
        peer = TranscriptSession("127.0.0.1", nodes.member(1).client_port, {})
        assert peer.run_sql("SELECT count(s) FROM root.loss.d")[1] == str(left)
        assert peer.run_sql(f"INSERT INTO root.loss.d(timestamp, s) VALUES ({left + 1}, 0)") == ["ok"]
        left += 1
        peer.close()
        nodes.running[1].kill()
        nodes.running[1].wait()


@pytest.mark.slow
@pytest.mark.parametrize("port_owners", [(4, 5, 6), (2, 3, 1)], ids=["new ports", "ports of each other"])
def test_cluster_recovers_after_all_nodes_change_address(nodes: ManualNodes, port_owners: tuple[int, ...]) -> None:
    """A cluster recovers after all of its nodes change their addresses.

    This happens when machines are assigned their addresses in the order in which they start.
    """
    for number in (1, 2, 3):
        nodes.write(number)
        nodes.start(number)
    nodes.until_serving(1, 2, 3)
    client = nodes.member(1).client_port
    insert = "INSERT INTO root.moved.d(timestamp, s) VALUES (1, 2.5)"
    assert run_iotdb("cli", "-p", client, "-e", insert).returncode == 0
    targets = [nodes.member(target) for target in port_owners]
    seeds = ",".join(target.seed.replace("127.0.0.1", nodes.host) for target in targets)
    for number in (1, 2, 3):
        assert nodes.end(number) == 0
    for number, target in enumerate(targets, 1):
        ports = {
            "internal_meta_port": target.meta_port,
            "internal_data_port": target.data_port,
            "cluster_rpc_port": target.client_port,
        }
        nodes.write(number, seed_nodes=seeds, **ports)
        nodes.start(number)
    nodes.until_serving(1, 2, 3)
    for target in targets:
        output = run_iotdb("cli", "-p", target.client_port, "-e", "SELECT s FROM root.moved.d")
        assert "2.5" in output.stdout, output

    def ring_addresses() -> list[str]:
        """Return the addresses of nodes 1 to 3 according to the ring."""
        response = send_admin_request("127.0.0.1", nodes.member(1).nodetool_port, {"command": "ring"})
        return [text.rsplit(":", 2)[0] for _, text, _ in response["nodes"]]

    deadline = time.monotonic() + 30
    while ring_addresses() != [f"{nodes.host}:{target.meta_port}" for target in targets]:
        assert time.monotonic() < deadline, ring_addresses()
        time.sleep(0.1)
