"""Stock clients in other network namespaces keep writing while three nodes restart and fail. Needs root, ip and socat.

    python -m tests.clients.run networks

That target builds the Java clients, and runs this module for each layout with the arguments LAYOUT CLASSPATH...
All addresses, ports and processes are in private namespaces, which end with this program.
"""

import os
import secrets
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from bench.harness.lab import enter_namespaces
from tests.support.newest_client import newest_python

NODES = (1, 2, 3)
CLIENT_PORTS = {node: 7_000 + node for node in NODES}
GATEWAY = "10.77.0.254"  # the address of the machine "host" in the subnet
HOST_FROM_OUTSIDE = "10.78.0.1"
START_S_MAX = 120
DISCOVERY_S = 3  # Java clients list the nodes in the background, and do not report when
IOTDB = (sys.executable, "-m", "iotdb_cluster")
JAVA = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx128m")


class Route(NamedTuple):
    """A client's machine and its addresses of the nodes. If `is_announced`, Java clients get only the first."""

    machine: str
    addresses: list[str]
    is_announced: bool = False


def on(machine: str, *command: str) -> list[str]:
    return ["ip", "netns", "exec", machine, *command]


def create_machines() -> None:
    """Create a subnet whose gateway is "host", and the machine "outside", which reaches only that gateway."""
    subnet = {f"node{node}": node for node in NODES} | {"neighbor": 9}
    commands = []
    for machine in ("host", "outside", *subnet):
        commands += [f"netns add {machine}", f"-n {machine} link set lo up"]
    commands.append("-n host link add name lan type bridge")
    for machine in ("outside", *subnet):
        commands.append(f"-n host link add name {machine} type veth peer name eth0 netns {machine}")
    for machine, device, address in (
        ("host", "lan", GATEWAY),
        ("host", "outside", HOST_FROM_OUTSIDE),
        ("outside", "eth0", "10.78.0.2"),
        *((machine, "eth0", f"10.77.0.{number}") for machine, number in subnet.items()),
    ):
        commands += [f"-n {machine} addr add {address}/24 dev {device}", f"-n {machine} link set {device} up"]
    for machine in subnet:
        commands += [f"-n host link set {machine} master lan up", f"-n {machine} route add default via {GATEWAY}"]
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


class Cluster:
    """Three nodes, on their own machines in the subnet or, with `is_loopback`, at 127.0.0.1 of "host"."""

    def __init__(self, directory: Path, is_loopback: bool) -> None:
        self.directory = directory
        self.is_loopback = is_loopback
        self.machines = {node: "host" if is_loopback else f"node{node}" for node in NODES}
        self.hosts = {node: "127.0.0.1" if is_loopback else f"10.77.0.{node}" for node in NODES}
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, *nodes: int) -> None:
        """Start nodes, and wait until they serve clients."""
        outputs = [self._launch(node) for node in nodes]
        deadline = time.monotonic() + START_S_MAX
        for output in outputs:
            while "serves clients on port" not in output.read_text():
                assert time.monotonic() < deadline, output.read_text()
                time.sleep(0.2)

    def _launch(self, node: int) -> Path:
        ports = {seed: (7_100 + 2 * seed, 7_200 + 2 * seed, CLIENT_PORTS[seed]) for seed in NODES}
        keys = {
            **dict(zip(("internal_meta_port", "internal_data_port", "cluster_rpc_port"), ports[node], strict=True)),
            "cluster_rpc_ip": self.hosts[node],
            "seed_nodes": ",".join("{}:{}:{}:{}".format(self.hosts[seed], *ports[seed]) for seed in NODES),
            "nodetool_port": 7_300 + node,
            "web_port": 7_400 + node,
            "redirect_clients": "true",
        }
        home = self.directory / f"node{node}"
        (home / "conf").mkdir(parents=True, exist_ok=True)
        (home / "conf/iotdb-cluster.properties").write_text("".join(f"{key}={value}\n" for key, value in keys.items()))
        command = on(self.machines[node], *IOTDB, "node", "-c", str(home / "conf"), "-home", str(home))
        with (home / "output").open("wb") as output:
            self._processes[node] = subprocess.Popen(command, stdout=output, stderr=output)
        return home / "output"

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self._processes[node].kill()
            self._processes[node].wait()


def forward(machine: str, listener: str, target: str) -> None:
    command = on(machine, "socat", f"{listener},fork", target)
    subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def create_routes(cluster: Cluster) -> dict[str, Route]:
    """Forward each client port as Docker publishes it and as SSH tunnels it, and return the ways to the nodes."""
    own = [f"{cluster.hosts[node]}:{CLIENT_PORTS[node]}" for node in NODES]
    for node, address in zip(NODES, own, strict=True):
        forward("host", f"TCP4-LISTEN:{8_000 + node}", f"TCP4:{address}")
        tunnel = cluster.directory / f"tunnel{node}"
        forward(cluster.machines[1], f"UNIX-LISTEN:{tunnel}", f"TCP4:{address}")
        forward("outside", f"TCP4-LISTEN:{8_100 + node}", f"UNIX-CONNECT:{tunnel}")
    routes = {
        "near": Route("host" if cluster.is_loopback else "neighbor", own, is_announced=True),
        "published": Route("outside", [f"{HOST_FROM_OUTSIDE}:{8_000 + node}" for node in NODES]),
        "tunneled": Route("outside", [f"127.0.0.1:{8_100 + node}" for node in NODES]),
    }
    if cluster.is_loopback:
        routes["direct"] = Route("outside", [f"{HOST_FROM_OUTSIDE}:{port}" for port in CLIENT_PORTS.values()])
    return routes


def start_writers(routes: dict[str, Route], classpaths: list[str]) -> dict[str, subprocess.Popen[str]]:
    programs = {f"java{index}": [*JAVA, "-cp", path, "Writer"] for index, path in enumerate(classpaths)}
    programs["python"] = [newest_python(), "-m", "tests.clients.newest_python_writer"]
    writers = {}
    for route_name, route in routes.items():
        for language, program in programs.items():
            name = f"{route_name}_{language}"
            addresses = route.addresses[:1] if route.is_announced and language != "python" else route.addresses
            command = on(route.machine, *program, name, *addresses)
            writers[name] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    return writers


def write_row(writers: dict[str, subprocess.Popen[str]], number: int, situation: str) -> None:
    """Let each client write its row with this number, and check that it then reads all of its rows."""
    for writer in writers.values():
        print(number, file=writer.stdin, flush=True)
    counts = {name: writer.stdout and writer.stdout.readline().split() for name, writer in writers.items()}
    wrong = {name: count for name, count in counts.items() if count != [str(number)] * 2}
    assert not wrong, f"{situation}, these clients lack some of {number} rows: {wrong}"


def main(layout: str, *classpaths: str) -> None:
    enter_namespaces("tests.clients.across_networks")
    create_machines()
    os.environ |= dict.fromkeys(("IOTDB_ADMIN_PASSWORD", "IOTDB_PASSWORD"), "network-7731")  # for nodes and clients
    if layout == "subnet":
        os.environ["IOTDB_CLUSTER_SECRET"] = secrets.token_hex()
    with tempfile.TemporaryDirectory(prefix="networks-") as directory:
        cluster = Cluster(Path(directory), {"loopback": True, "subnet": False}[layout])
        routes = create_routes(cluster)
        try:
            cluster.start(*NODES)
            schema = "CREATE DATABASE net; CREATE TABLE net.t (writer TAG, v INT32)"
            shell = on(cluster.machines[1], *IOTDB, "sql", "--port", str(CLIENT_PORTS[1]), "--tables", "-e", schema)
            subprocess.run(shell, check=True)
            writers = start_writers(routes, list(classpaths))
            write_row(writers, 1, "at first")
            time.sleep(DISCOVERY_S)

            cluster.kill(*NODES)
            cluster.start(*NODES)
            write_row(writers, 2, "after a restart")

            for node in NODES:
                cluster.kill(node)
                write_row(writers, 2 + node, f"without node {node}")
                cluster.start(node)
        finally:
            cluster.kill(*NODES)
    print(f"{len(writers)} clients wrote all rows")


if __name__ == "__main__":
    main(*sys.argv[1:])
