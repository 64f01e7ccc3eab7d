"""Starts the databases that this server is compared with, on loopback and by default with temporary data."""

from __future__ import annotations

import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from bench.harness.launcher import Server
from bench.harness.thrift import RequestFailed

START_TIMEOUT_S, STOP_TIMEOUT_S = 180, 30


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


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
                with suppress(subprocess.TimeoutExpired):
                    process.wait(STOP_TIMEOUT_S)
            finally:  # also if the wait is interrupted
                process.kill()
                process.wait()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def apache_iotdb(classpath: str, memory: Sequence[str] = ("-Xmx3g",), settings: Sequence[str] = ()) -> Iterator[Server]:
    """Run a ConfigNode and a DataNode on the default ports. `memory` has the JVM options of the DataNode.

    They listen on all interfaces whatever their configuration says, so call this in a private network namespace.
    """
    if has_external_interface():
        raise RequestFailed("Apache IoTDB is only started in a network namespace without external interfaces")
    with tempfile.TemporaryDirectory(prefix="apache-iotdb-") as directory, ExitStack() as stack:
        conf = Path(directory, "conf")
        conf.mkdir()
        seeds = "".join(f"{node}_seed_config_node=127.0.0.1:10710\n" for node in ("cn", "dn"))
        (conf / "iotdb-system.properties").write_text(seeds + "\n".join(settings))
        (conf / "logback.xml").write_text('<configuration><root level="off"/></configuration>')
        java = ["java", "-cp", classpath, f"-Dlogback.configurationFile={conf}/logback.xml"]
        packages = ("util.concurrent", "lang", "util", "nio", "io", "net")
        java += [f"--add-opens=java.base/java.{package}=ALL-UNNAMED" for package in packages]
        for part in ("CONFIGNODE", "IOTDB", "TSFILE"):
            java += [f"-D{part}_HOME={directory}", f"-D{part}_CONF={conf}"]
        pids = [
            stack.enter_context(running_process([*java, *heap, f"org.apache.iotdb.{main}", "-s"], {}, directory, port))
            for main, heap, port in (
                ("confignode.service.ConfigNode", ["-Xmx512m"], 10_710),
                ("db.service.DataNode", memory, 6_667),
            )
        ]
        data = [Path(directory, "data", "datanode", name) for name in ("data", "system/schema")]
        yield Server([6_667], pids, data)


def has_external_interface() -> bool:
    """Return whether any network interface other than loopback is up."""
    return any(name != "lo" and _is_up(name) for _, name in socket.if_nameindex())


def _is_up(interface: str) -> bool:
    state = subprocess.run(["ip", "-o", "link", "show", "up", "dev", interface], capture_output=True, check=True)
    return bool(state.stdout.strip())


@contextmanager
def etcd(members: int) -> Iterator[Server]:
    """Run a cluster of etcd. Its ports accept connections at once, and answer when it has a leader."""
    with ExitStack() as probes:  # all are open together, so that the ports differ
        sockets = [probes.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2 * members)]
        ports = [probe.getsockname()[1] for probe in sockets]
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    cluster = ",".join(f"member{number}={url}" for number, url in enumerate(urls[members:]))
    with tempfile.TemporaryDirectory(prefix="etcd-") as directory, ExitStack() as stack:
        pids = []
        for number in range(members):
            command = ["etcd", f"--name=member{number}", f"--initial-cluster={cluster}"]
            command += [f"--{flag}-client-urls={urls[number]}" for flag in ("listen", "advertise")]
            command += [f"--{flag}-peer-urls={urls[members + number]}" for flag in ("listen", "initial-advertise")]
            pids.append(stack.enter_context(running_process(command, {}, directory, ports[number])))
        yield Server(ports[:members], pids, [])
