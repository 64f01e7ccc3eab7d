"""Tests starting and stopping a local cluster: messages, errors, and cleanup of processes."""

import os
import shutil
import socket
import subprocess
import sys
import time
from collections import namedtuple
from collections.abc import Iterator
from pathlib import Path

import pytest

from iotdb_cluster.cli.local_cluster import loopback
from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster, StartError
from iotdb_cluster.cli.main import main
from iotdb_cluster.server.ports import port_taken
from tests.support import processes

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.never_fork


def script(name: str, *words: object, timeout_s: float = 90) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(ROOT / "sbin" / name), *map(str, words)], capture_output=True, text=True, timeout=timeout_s, check=False
    )


@pytest.fixture
def taken() -> Iterator[socket.socket]:
    """Occupy the client port of node 2 at a free port offset."""
    with socket.create_server(("127.0.0.1", 55_561 + processes.free_offset())) as listening:
        yield listening


@pytest.mark.slow
def test_scripts_start_and_stop_cluster_and_reject_changed_settings(tmp_path: Path) -> None:
    offset = processes.free_offset()
    data = tmp_path / "data"
    try:
        began = time.monotonic()
        started = script(
            "start-cluster.sh", 2, "--replication", 2, "--data", data, "--port-offset", offset, "--precision", "us"
        )
        assert (started.returncode, started.stderr) == (0, "")
        assert "2 of 2 nodes started in" in started.stdout
        assert f"port {55_560 + offset}, {55_561 + offset}" in started.stdout
        assert f"sbin/stop-cluster.sh --data {data}" in started.stdout
        print(f"two nodes in {time.monotonic() - began:.1f} s")

        again = script("start-cluster.sh", "--data", data)
        assert (again.returncode, "all 2 nodes are running" in again.stdout) == (0, True)

        statements = (
            "INSERT INTO root.a.b(time, c) VALUES (2021-01-01T00:00:00.000001+00:00, 1); SELECT c FROM root.a.b"
        )
        queried = script("start-cli.sh", "-p", 55_560 + offset, "-e", statements)
        assert (queried.returncode, "00:00.000001" in queried.stdout) == (0, True), queried

        for words, text in (
            ([3], "nodes = 2, not 3"),
            (["--replication", 1], "replicas = 2, not 1"),
            (["--port-offset", offset + 20], f"port offset = {offset}, not {offset + 20}"),
            (["--precision", "ns"], "timestamp precision = us, not ns"),
        ):
            refused = script("start-cluster.sh", *words, "--data", data)
            assert refused.returncode == 1
            assert refused.stderr.startswith("start-cluster: ")
            assert text in refused.stderr

        other = script("start-cluster.sh", 2, "--data", tmp_path / "other", "--port-offset", offset)
        assert other.returncode == 1
        assert "ports in use on 127.0.0.1: " in other.stderr
        assert "Another cluster may be running" in other.stderr
        assert [member.pid for member in LoopbackCluster(tmp_path / "other").members] == []
    finally:
        stopped = script("stop-cluster.sh", "--data", data)
    assert (stopped.returncode, stopped.stderr) == (0, "")
    assert "2 nodes stopped" in stopped.stdout
    assert [member.pid for member in LoopbackCluster(data).members] == [None, None]
    second_stop = script("stop-cluster.sh", "--data", data)
    assert (second_stop.returncode, second_stop.stdout) == (0, "no nodes are running there\n")


@pytest.mark.slow
def test_local_cluster_binds_loopback_and_is_private_to_its_owner(tmp_path: Path) -> None:
    data = tmp_path / "data"
    cluster = LoopbackCluster(data, processes.KEYS)
    cluster.configure(1, None, processes.free_offset())
    (member,) = cluster.members
    cluster.start()
    try:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.2", member.client_port))
        socket.create_connection(("127.0.0.1", member.client_port)).close()

        written = [path for path in data.rglob("*") if path.is_dir() and "data" in path.relative_to(data).parts]
        assert written
        for path in (data, member.directory, *written):
            assert path.stat().st_mode & 0o777 == 0o700, path

        (tmp_path / "elsewhere").mkdir()
        not_found = script("stop-cluster.sh", "--data", tmp_path / "elsewhere")
        assert (not_found.returncode, not_found.stdout) == (1, "")
        assert "no cluster was found in" in not_found.stderr
        assert str(data) in not_found.stderr.partition("nodes run in ")[2]

        if os.getuid() == 0:
            other = as_nobody("stop", "--data", data)
            assert (other.returncode, other.stdout) == (1, "")
            assert "user root" in other.stderr
            other = as_nobody("stop", "-p", member.nodetool_port)
            assert (other.returncode, other.stdout) == (1, "")
            assert f"the node (pid {member.pid}) runs as user root" in other.stderr
        assert member.pid is not None
    finally:
        cluster.stop(cluster.members)
    last = (member.directory / "logs" / "log_all.log").read_text().splitlines()[-1]
    assert f"the node has stopped on request: SIGTERM from user {Path(data).owner()}, process {os.getpid()}: " in last


def as_nobody(*words: object) -> subprocess.CompletedProcess[str]:
    """Run `iotdb` as the user `nobody`. Modules are imported first, because that user may be unable to read them."""
    code = (
        "import encodings.idna, os, sys, iotdb_cluster.cli.local_cluster.commands, iotdb_cluster.cli.main as program\n"
        "os.setgid(65534); os.setuid(65534)\n"
        "sys.exit(program.main(sys.argv[1:]))"
    )
    return subprocess.run(
        [sys.executable, "-c", code, *map(str, words)], cwd=ROOT, capture_output=True, text=True, check=False
    )


def test_stop_reports_missing_cluster_directory(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["stop", "--data", str(tmp_path / "nowhere")]) == 1
    assert f"no cluster was found in {tmp_path}/nowhere" in capsys.readouterr().err
    assert not (tmp_path / "nowhere").exists()


@pytest.mark.parametrize(
    "words",
    [["abc"], ["0"], ["65"], ["-1"],
     ["--replication", "0"], ["--replicas", "2"], ["1", "2"], ["--precision", "s"], ["--port-offset", "10000"],
     ["1", "--replication", "3"], ["--nodes", "2", "--replication", "3"], ["2", "--nodes", "2"]],
    ids=" ".join,
)  # fmt: skip
def test_start_exits_with_1_on_invalid_arguments(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: list[str]
) -> None:
    assert main(["start", *words, "--data", str(tmp_path / "data")]) == 1
    assert capsys.readouterr().err
    assert not (tmp_path / "data").exists()


def test_start_reports_port_in_use_and_launches_no_node(tmp_path: Path, taken: socket.socket) -> None:
    port = taken.getsockname()[1]
    cluster = LoopbackCluster(tmp_path / "data")
    cluster.configure(3, None, port - 55_561)
    with pytest.raises(StartError, match=rf"ports in use on 127\.0\.0\.1: {port} \(node2\)") as refused:
        cluster.start()
    assert refused.value.code == 1
    assert not any(member.directory.exists() for member in cluster.members)


@pytest.mark.slow
def test_start_only_warns_if_nodetool_port_is_in_use(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    cluster = LoopbackCluster(tmp_path / "data", processes.KEYS)
    cluster.configure(1, None, processes.free_offset())
    (member,) = cluster.members
    with socket.create_server(("127.0.0.1", member.nodetool_port)):
        try:
            cluster.start()
            assert f"port {member.nodetool_port} is in use: node1 runs without nodetool" in capsys.readouterr().err
            assert member.pid is not None
        finally:
            cluster.stop(cluster.members, quietly=True)
    assert member.pid is None


@pytest.mark.parametrize(
    ("properties", "option"),
    [
        ("", ""),
        ("rpc_tls_certificate=node.pem", " --ca FILE"),
        ("rpc_tls_certificate=node.pem\nrpc_tls_optional=true", ""),
    ],
)
def test_suggested_command_has_ca_option_if_tls_is_required(tmp_path: Path, properties: str, option: str) -> None:
    cluster = LoopbackCluster(tmp_path / "data")
    cluster.configure(1, None, 8_000)
    (member,) = cluster.members
    conf = member.directory / "conf"
    conf.mkdir(parents=True)
    (conf / "iotdb-cluster.properties").touch()
    (conf / "iotdb-engine.properties").write_text(properties)
    assert member.tls_option == option


def test_start_fails_early_on_insufficient_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = namedtuple("usage", "total used free")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage(1 << 40, 0, 1 << 20))
    cluster = LoopbackCluster(tmp_path / "data")
    cluster.configure(3, None, 8_000)
    with pytest.raises(StartError, match="1 MiB free; each node needs 512 MiB") as refused:
        cluster.start()
    assert refused.value.code == 4
    assert not any(member.directory.exists() for member in cluster.members)


def test_start_fails_if_data_directory_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    cluster = LoopbackCluster(tmp_path / "file" / "data")
    cluster.configure(1, None, 8_000)
    with pytest.raises(StartError, match="cannot create the data directory") as refused:
        cluster.start()
    assert refused.value.code == 4


def test_stop_reports_corrupt_cluster_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for text in ("{", "[]", '{"nodes": 3}'):
        (tmp_path / "cluster.json").write_text(text)
        assert main(["stop", "--data", str(tmp_path)]) == 4
        assert "cluster.json cannot be read" in capsys.readouterr().err


@pytest.mark.slow
def test_failed_start_leaves_no_node_running(tmp_path: Path) -> None:
    cluster = LoopbackCluster(tmp_path / "data", processes.KEYS)
    cluster.configure(3, None, processes.free_offset())
    bad = cluster.members[1].conf / loopback.CLUSTER_FILE
    bad.parent.mkdir(parents=True)
    bad.write_text("internal_meta_port=none\n")
    with pytest.raises(StartError, match=r"node2 exited: .*internal_meta_port=none") as refused:
        cluster.start()
    assert refused.value.code == 1
    assert [cluster.pid(member) for member in cluster.members] == [None, None, None]
    assert not [port for member in cluster.members for port in member.needed_ports if port_taken(port)]


@pytest.mark.slow
@pytest.mark.parametrize("node", [1, 2, 3])
def test_sigterm_during_start_stops_launched_nodes(tmp_path: Path, node: int) -> None:
    data = tmp_path / "data"
    start = subprocess.Popen(
        [str(ROOT / "sbin" / "start-cluster.sh"), "--data", str(data), "--port-offset", str(processes.free_offset())],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    deadline = time.monotonic() + 20
    while not (data / f"node{node}" / "logs" / "console.log").exists() and time.monotonic() < deadline:
        pass  # busy wait, so that the signal arrives during the launch
    start.terminate()
    assert start.wait(20) == 143
    assert [command for command in commands() if str(data) in command] == []


def commands() -> list[str]:
    """Return the command lines of all processes."""
    command_lines = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            command_lines.append(path.read_bytes().replace(b"\0", b" ").decode(errors="replace"))
        except OSError:
            continue  # the process has exited
    return command_lines
