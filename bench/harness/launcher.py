"""Starts the databases of the benchmarks on loopback, by default in a temporary directory."""

from __future__ import annotations

import http.client
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fleet_clients import ApacheClient, QuestClient, TreeClient, VictoriaClient
from fleet_tables import TableLineClient
from peer_commands import free_port, questdb_command, victoria_command
from thrift_session import RequestFailed

from iotdb_cluster.cli.local_cluster.loopback import Loopback

sys.path.append(str(Path(__file__).parents[1] / "tests" / "cluster"))

from processes import Processes, free_offset, hold

FAILURES = (RequestFailed, OSError, http.client.HTTPException)
START_TIMEOUT_S, STOP_TIMEOUT_S = 180, 30
SHIPPED_SETTINGS = {"max_raft_log_persist_data_size_per_file": 1 << 26}  # tests use smaller log segments


@dataclass
class Server:
    """A running database. `data` has the directories with its points and schema, without write-ahead logs."""

    client: Callable[..., Any]
    ports: list[int]
    pids: list[int]
    data: list[Path]
    cluster: Processes | None = None  # only for this product

    def stored_bytes(self) -> int:
        """Return the size of the data files, without preallocated holes."""
        sizes = [path.stat() for directory in self.data for path in directory.rglob("*") if path.is_file()]
        return sum(min(size.st_size, 512 * size.st_blocks) for size in sizes)


def metrics(cluster: Processes, number: int) -> dict[str, float]:
    """Return a node's metrics, by name with labels."""
    with urllib.request.urlopen(f"http://127.0.0.1:{cluster.member(number).web_port}/metrics", timeout=30) as response:
        lines = response.read().decode().splitlines()
    samples = (line.rpartition(" ") for line in lines if not line.startswith("#"))
    return {name: float(value) for name, _, value in samples}


def node_pids(cluster: Processes) -> list[int]:
    return [cluster.pid(member.number) for member in cluster.members]


@contextmanager
def this_server(
    nodes: int = 1, client: type[TreeClient] = TreeClient, directory: Path | None = None, **settings: Any
) -> Iterator[Server]:
    """Run a cluster. If a directory is given, it is kept, and a cluster that it already has is restarted."""
    with nullcontext(directory) if directory else tempfile.TemporaryDirectory(prefix="iotdb-fleet-") as home:
        stored = Loopback(Path(home))
        if stored.nodes and not hold(stored.offset):
            stored.move_ports(free_offset())
        with Processes(Path(home), nodes, **SHIPPED_SETTINGS, **settings) as cluster:
            one_copy = cluster.members if cluster.loopback.replication == 1 else cluster.members[:1]
            data = [member.directory / "data" / "data" for member in one_copy]
            yield Server(client, cluster.ports, node_pids(cluster), data, cluster)


@contextmanager
def line_protocol_server() -> Iterator[Server]:
    with this_server() as server:
        assert server.cluster is not None
        port = server.cluster.member(1).web_port

        class Client(TableLineClient):
            web_port = port

        yield replace(server, client=Client)


@contextmanager
def running_process(command: Sequence[str], variables: dict[str, str], directory: str, port: int) -> Iterator[int]:
    """Run a command until the block ends. Yield its process id once it listens on the port."""
    with tempfile.TemporaryFile() as output:
        environment = {**os.environ, **variables}
        process = subprocess.Popen(command, env=environment, cwd=directory, stdout=output, stderr=output)
        try:
            deadline = time.monotonic() + START_TIMEOUT_S
            while not _listens(port):
                if process.poll() is not None or time.monotonic() > deadline:
                    output.seek(0)
                    raise RequestFailed(f"{command[0]} did not start: {output.read()[-500:].decode(errors='replace')}")
                time.sleep(0.1)
            yield process.pid
        finally:
            process.terminate()
            try:
                process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def victoria_metrics() -> Iterator[Server]:
    with tempfile.TemporaryDirectory(prefix="victoria-") as directory:
        port = free_port()
        command, variables = victoria_command(directory, port)
        command += ["-search.maxUniqueTimeseries=100000000", "-search.maxQueryDuration=10m", "-search.disableCache"]
        with running_process(command, variables, directory, port) as pid:
            yield Server(VictoriaClient, [port], [pid], [Path(directory, "data"), Path(directory, "indexdb")])


@contextmanager
def questdb(jar: str, kept: Path | None = None) -> Iterator[Server]:
    with nullcontext(str(kept)) if kept else tempfile.TemporaryDirectory(prefix="questdb-") as directory:
        port = free_port()
        with running_process(*questdb_command(str(Path(jar).resolve()), directory, port), directory, port) as pid:
            yield Server(QuestClient, [port], [pid], [])  # its open files are preallocated, so their size says little


@contextmanager
def apache_iotdb(home: str) -> Iterator[Server]:
    """Run a ConfigNode and a DataNode from the jars in `home`/lib, with default settings and ports.

    They listen on all interfaces whatever their configuration says, so call this in a private network namespace.
    """
    if [name for _, name in socket.if_nameindex() if name != "lo" and _is_up(name)]:
        raise RequestFailed("Apache IoTDB is only started in a network namespace without external interfaces")
    with tempfile.TemporaryDirectory(prefix="apache-iotdb-") as directory, ExitStack() as stack:
        conf = Path(directory, "conf")
        conf.mkdir()
        seeds = "".join(f"{node}_seed_config_node=127.0.0.1:10710\n" for node in ("cn", "dn"))
        (conf / "iotdb-system.properties").write_text(seeds)
        (conf / "logback.xml").write_text('<configuration><root level="off"/></configuration>')
        java = ["java", "-cp", f"{Path(home).resolve()}/lib/*", f"-Dlogback.configurationFile={conf}/logback.xml"]
        packages = ("util.concurrent", "lang", "util", "nio", "io", "net")
        java += [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in packages]
        for part in ("CONFIGNODE", "IOTDB", "TSFILE"):
            java += [f"-D{part}_HOME={directory}", f"-D{part}_CONF={conf}"]
        pids = [
            stack.enter_context(running_process([*java, heap, f"org.apache.iotdb.{main}", "-s"], {}, directory, port))
            for main, heap, port in (
                ("confignode.service.ConfigNode", "-Xmx512m", 10_710),
                ("db.service.DataNode", "-Xmx3g", 6_667),
            )
        ]
        data = [Path(directory, "data", "datanode", name) for name in ("data", "system/schema")]
        yield Server(ApacheClient, [6_667], pids, data)


def _is_up(interface: str) -> bool:
    state = subprocess.run(["ip", "-o", "link", "show", "up", "dev", interface], capture_output=True, check=True)
    return bool(state.stdout.strip())
