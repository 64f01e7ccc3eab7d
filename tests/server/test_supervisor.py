"""`iotdb node --processes` with real processes and the stock client. Machines are distinct loopback addresses."""

import json
import os
import signal
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import influxdb
import paho.mqtt.publish
import psycopg
import pytest
import requests
from iotdb.Session import Session
from iotdb.utils.IoTDBConstants import TSDataType
from prometheus_client.parser import text_string_to_metric_families

from iotdb_cluster.cli.client.admin_client import send_admin_request
from iotdb_cluster.server.homes import is_alive, running_node
from tests.support import processes
from tests.support.certificates import make_authority, make_certificate
from tests.support.manual_nodes import ROOT, script

pytestmark = pytest.mark.slow

WAIT_S = 120
WEEK_MS = 604_800_000
PORTS_PER_MACHINE = 6


def until(condition: Callable[[], object], describe: Callable[[], str]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.05)


class Machine:
    """One machine of a test cluster, with its own loopback address, settings and supervisor. `index` starts at 1."""

    def __init__(self, directory: Path, offset: int, index: int) -> None:
        self.home, self.host = directory / f"machine{index}", f"127.0.0.{index}"
        offset += PORTS_PER_MACHINE * (index - 1)
        self.meta_port, self.data_port, self.port = 9003 + offset, 40010 + offset, 55560 + offset
        self.nodetool_port, self.web_port, self.mqtt_port = 31999 + offset, 18080 + offset, self.port + 1
        self.influx_port = self.port + 2
        self.postgres_port = self.port + 3
        self.seed = f"{self.host}:{self.meta_port}"
        self.conf = self.home / "conf"
        self.conf.mkdir(parents=True)
        self.started: list[subprocess.Popen[bytes]] = []

    def configure(self, **keys: object) -> None:
        values = {
            **dict.fromkeys(("cluster_rpc_ip", "rpc_address", "web_address", "mqtt_host", "influx_host"), self.host),
            "internal_meta_port": self.meta_port,
            "internal_data_port": self.data_port,
            "cluster_rpc_port": self.port,
            "nodetool_port": self.nodetool_port,
            "web_port": self.web_port,
            "mqtt_port": self.mqtt_port,
            "influx_port": self.influx_port,
            "max_raft_log_persist_data_size_per_file": 1,
            "disk_free_min_bytes": 1_048_576,
            **keys,
        }
        with (self.conf / "iotdb-cluster.properties").open("a") as file:
            file.writelines(f"{key}={value}\n" for key, value in values.items())

    def start(self, *arguments: str, by: str = "start-node.sh") -> subprocess.Popen[bytes]:
        with (self.home / "console.log").open("wb") as console:
            command = [str(ROOT / "sbin" / by), "-c", str(self.conf), *arguments]
            self.started.append(subprocess.Popen(command, stdout=console, stderr=console, start_new_session=True))
        return self.started[-1]

    def log(self) -> str:
        return (self.home / "console.log").read_text()

    def wait_for(self, text: str, count: int = 1) -> None:
        until(lambda: self.log().count(text) >= count or self.started[-1].poll() is not None, self.log)
        assert self.log().count(text) >= count, self.log()

    def wait_until_serving(self) -> None:
        self.wait_for(f"serves clients on port {self.port}")

    def wait_for_members(self, count: int) -> list[str]:
        """Wait until no membership change is in progress; return the members' addresses."""
        progress: dict[str, Any] = {}

        def settled() -> bool:
            progress.update(send_admin_request("127.0.0.1", self.nodetool_port, {"command": "migration"}))
            return progress["change"] is None and len(progress["nodes"]) == count

        until(settled, lambda: f"{progress}\n{self.log()}")
        return [address for _, address, *_ in progress["nodes"]]

    def session(self) -> closing[Session]:
        session = Session(self.host, self.port)
        session.open(False)
        return closing(session)

    def write(self, weeks: range) -> None:
        """Write one point per week, so that every node gets some."""
        count = len(weeks)
        with self.session() as session:
            times, values = [week * WEEK_MS for week in weeks], [[week] for week in weeks]
            types = [[TSDataType.INT64]] * count
            assert session.insert_records(["root.plant.d1"] * count, times, [["s"]] * count, types, values) == 0

    def read(self) -> list[int]:
        with self.session() as session:
            result, values = session.execute_query_statement("SELECT s FROM root.plant.d1"), []
            while result.has_next():
                values.append(result.next().get_fields()[0].get_long_value())
            return values

    def metric(self, name: str) -> dict[str, float]:
        """Return a metric from the shared web port, by process."""
        with urllib.request.urlopen(f"http://{self.host}:{self.web_port}/metrics", timeout=30) as response:
            families = text_string_to_metric_families(response.read().decode())
            samples = [sample for family in families for sample in family.samples if sample.name == name]
        return {sample.labels["process"]: sample.value for sample in samples}

    def close(self) -> None:
        for process in self.started:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    offset = processes.free_offset()
    with ExitStack() as stack:
        yield [stack.enter_context(closing(Machine(tmp_path, offset, index))) for index in (1, 2, 3)]


def test_supervisor_shares_ports_restarts_killed_process_and_exits_on_removal(machines: list[Machine]) -> None:
    first, second, _ = machines
    first.configure(seed_nodes=first.seed, default_replica_num=1, enable_mqtt_service="true", enable_influx_port="true")
    first.configure(enable_postgres_port="true", postgres_host=first.host, postgres_port=first.postgres_port)
    supervisor = first.start("--processes", "3")
    first.wait_for(f"serves clients on port {first.port} with 3 of 3 processes")
    assert first.log().count("serves clients") == 1
    with ExitStack() as stack:
        for _ in range(6):
            stack.enter_context(first.session())
        assert first.metric("iotdb_connections") == {"1": 2, "2": 2, "3": 2}
    with pytest.raises(OSError, match="in use"):
        socket.create_server((first.host, first.port), reuse_port=True)
    first.write(range(30))
    message = {"device": "root.plant.d1", "timestamp": 30 * WEEK_MS, "measurements": ["s"], "values": [30]}
    login = {"username": "root", "password": "root"}
    paho.mqtt.publish.single("t", json.dumps(message), 1, hostname=first.host, port=first.mqtt_port, auth=login)
    for value in range(3):  # a new connection each, which the supervisor passes to any process
        with closing(influxdb.InfluxDBClient(first.host, first.influx_port, database="lines")) as lines:
            assert lines.write_points([f"m v={value} {value}"], "ms", protocol="line")
    with ExitStack() as stack:
        url = f"postgresql://root:root@{first.host}:{first.postgres_port}/lines"
        caller, *others = [stack.enter_context(closing(psycopg.connect(url))) for _ in range(3)]
        assert first.metric("iotdb_postgres_sessions") == {"1": 1, "2": 1, "3": 1}
        for other in others:
            assert caller.execute("SELECT pg_terminate_backend(%s)", [other.info.backend_pid]).fetchone() == (True,)
            with pytest.raises(psycopg.OperationalError):
                other.execute("SHOW jit")

    first.configure(slow_query_threshold=4_000)
    with first.session() as session:
        assert session.execute_non_query_statement("LOAD CONFIGURATION") == 0
    first.wait_for("configuration loaded; changed: slow_query_threshold\n", 3)
    first.configure(max_deduplicated_path_num=900)
    os.kill(running_node(first.home), signal.SIGHUP)
    first.wait_for("configuration loaded; changed: max_deduplicated_path_num\n", 3)

    killed = running_node(first.home, 2)
    os.kill(killed, signal.SIGKILL)
    first.wait_for("process 2 was killed by signal 9")
    first.write(range(31, 60))  # waits for the only replica of a third of the slots
    first.wait_for("ready as node", 4)
    assert running_node(first.home, 2) not in (None, killed)
    assert first.metric("iotdb_up") == {"1": 1, "2": 1, "3": 1}
    assert first.read() == list(range(60))

    second.configure(seed_nodes=first.seed, default_replica_num=1, processes=2)
    second.start(by="add-node.sh")
    second.wait_until_serving()
    second.wait_for_members(5)
    removal = (f"host={first.host}", "-seed_nodes", second.seed)
    interrupted = script("remove-node.sh", *removal, "-t", 0)
    assert (interrupted.returncode, interrupted.stdout.count("will be removed")) == (2, 3), interrupted
    resumed = script("start-node.sh", "-r", *removal)
    assert resumed.returncode == 0 or "is not found in the cluster" in resumed.stderr, resumed  # if it was that fast
    assert supervisor.wait(WAIT_S) == 3
    assert first.log().count("was removed from the cluster and is not restarted") == 3
    assert all(address.startswith(second.host) for address in second.wait_for_members(2))
    assert second.read() == list(range(60))

    assert script("iotdb", "stop", "-p", second.nodetool_port + 1).returncode == 0
    assert second.started[-1].wait(WAIT_S) == 0
    assert not list(second.home.glob("*.pid"))
    assert "Traceback" not in first.log() + second.log()


def test_process_count_can_be_increased_but_not_decreased(machines: list[Machine], tmp_path: Path) -> None:
    machine = machines[0]
    authority = make_authority(tmp_path)
    tls = {f"rpc_tls_{name}": path for name, path in make_certificate(tmp_path).items()}
    machine.configure(seed_nodes=machine.seed, default_replica_num=1, wal_dir=tmp_path / "wal", **tls)
    machine.configure(rpc_tls_optional="true")
    node = machine.start()
    machine.wait_until_serving()
    machine.write(range(30))
    node.terminate()
    assert node.wait(WAIT_S) == 0

    supervisor = machine.start("--processes", "2")
    machine.wait_until_serving()
    machine.wait_for_members(2)
    assert machine.read() == list(range(30))
    query = script("iotdb", "sql", "-p", machine.port, "--ca", authority, "-e", "SELECT sum(s) FROM root.plant.d1")
    assert "435.0" in query.stdout, query

    children = [running_node(machine.home, number) for number in (1, 2)]
    supervisor.kill()
    until(lambda: not any(map(is_alive, children)), machine.log)
    assert machine.log().count("the node has stopped on request: the supervisor has died") == 2

    assert machine.start().wait(WAIT_S) == 4
    assert "process 2 is a member of the cluster" in machine.log()
    assert "Start with --processes 2" in machine.log()


def test_three_machines_form_a_cluster_from_one_seed_list(machines: list[Machine]) -> None:
    for machine, count in zip(machines, (2, 2, 1), strict=True):
        machine.configure(seed_nodes=",".join(seed_machine.seed for seed_machine in machines), processes=count)
        machine.start()

    def accepts_clients() -> bool:
        with socket.socket() as client:
            return client.connect_ex((machines[0].host, machines[0].port)) == 0

    until(accepts_clients, machines[0].log)
    assert machines[0].log().count("ready as node") == 2, "the port opens only when both processes are members"
    for machine in machines:
        machine.wait_until_serving()
    hosts = sorted(address.partition(":")[0] for address in machines[0].wait_for_members(5))
    assert hosts == ["127.0.0.1", "127.0.0.1", "127.0.0.2", "127.0.0.2", "127.0.0.3"]
    machines[0].write(range(30))
    assert machines[1].read() == list(range(30))
    os.killpg(machines[0].started[-1].pid, signal.SIGINT)  # as Ctrl-C does
    assert machines[0].started[-1].wait(WAIT_S) == 0


def test_a_hung_process_fails_readiness_and_is_restarted(machines: list[Machine]) -> None:
    machine = machines[0]
    machine.configure(seed_nodes=machine.seed, default_replica_num=1, process_hang_timeout_ms=4_000)
    machine.start("--processes", "2")
    machine.wait_until_serving()
    machine.write(range(10))

    def status(path: str) -> int:
        return requests.get(f"http://{machine.host}:{machine.web_port + 1}{path}", timeout=WAIT_S).status_code

    healthy, hung = running_node(machine.home, 1), running_node(machine.home, 2)
    os.kill(hung, signal.SIGSTOP)
    assert [status(path) for path in ("/ready", "/health", "/ping")] == [503, 200, 200]
    machine.wait_for("process 2 has not responded")
    until(lambda: status("/ready") == 200, machine.log)
    until(lambda: requests.get(f"http://{machine.host}:{machine.web_port}/caught-up", timeout=WAIT_S).ok, machine.log)
    assert (running_node(machine.home, 1), is_alive(hung)) == (healthy, False)
    assert machine.read() == list(range(10))


def test_a_refused_node_can_idle_instead_of_exiting(machines: list[Machine]) -> None:
    machine = machines[0]
    machine.configure(seed_nodes=machine.seed, default_replica_num=3)
    node = machine.start("--idle-if-refused")
    machine.wait_for("idling with all ports closed")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((machine.host, machine.web_port))
    assert running_node(machine.home) == node.pid
    node.terminate()
    assert node.wait(WAIT_S) == 3
