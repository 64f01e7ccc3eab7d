"""Nodes that are configured and started one by one, as an operator would."""

import os
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from iotdb_cluster.cli.client.admin_client import AdminUnreachable, send_admin_request
from iotdb_cluster.cli.local_cluster import loopback
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode
from iotdb_cluster.server.command_names import CALLED_AS
from tests.support.fork_server import NODE_COMMAND

ROOT = Path(__file__).parents[2]
SERVING_S_MAX = 30
STOPPED_S_MAX = 120
# What each script passes to `iotdb`. Bypassing the script lets `--fork-nodes` apply; the supervisor tests run both.
SCRIPT_ARGUMENTS = {"start-node.sh": ["node"], "add-node.sh": ["node", "-a"]}


def script(name: str, *words: object) -> subprocess.CompletedProcess[str]:
    """Run a script of `sbin/` and capture its output."""
    return subprocess.run(
        [str(ROOT / "sbin" / name), *map(str, words)], capture_output=True, text=True, timeout=120, check=False
    )


class ManualNodes:
    """Manually started nodes, numbered from 1. `keys` are written to every property file."""

    start_script = "start-node.sh"

    def __init__(self, directory: Path, offset: int, keys: Mapping[str, Any], host: str = "127.0.0.1") -> None:
        self.directory = directory
        self.offset = offset
        self.keys = keys
        self.host = host
        self.running: dict[int, subprocess.Popen[bytes]] = {}  # each node's latest process
        self._started: list[subprocess.Popen[bytes]] = []
        self._console_offsets: dict[int, int] = {}

    def member(self, number: int) -> LoopbackNode:
        return LoopbackNode(number, self.directory / f"node{number}", self.offset)

    def write(self, number: int, seeds: int = 3, **changes: Any) -> LoopbackNode:
        """Write a node's property file, with nodes 1 to `seeds` as its seed nodes."""
        member = self.member(number)
        seed_nodes = [self.member(seed) for seed in range(1, seeds + 1)]
        values = {
            "cluster_rpc_ip": self.host,
            "internal_meta_port": member.meta_port,
            "internal_data_port": member.data_port,
            "cluster_rpc_port": member.client_port,
            "nodetool_port": member.nodetool_port,
            "web_port": member.web_port,
            "seed_nodes": ",".join(node.seed.replace("127.0.0.1", self.host) for node in seed_nodes),
            **self.keys,
            **changes,
        }
        member.conf.mkdir(parents=True, exist_ok=True)
        text = "".join(f"{key}={value}\n" for key, value in values.items())
        (member.conf / "iotdb-cluster.properties").write_text(text)
        return member

    def start(self, number: int, *words: str, by: str = "") -> subprocess.Popen[bytes]:
        """Start a node without waiting for it. `by` overrides the start script."""
        member = self.member(number)
        name = by or self.start_script
        command = [*NODE_COMMAND, *SCRIPT_ARGUMENTS[name], "-c", str(member.conf), *words]
        environment = {**os.environ, "PYTHONPATH": str(ROOT), CALLED_AS: str(ROOT / "sbin" / name)}
        with self._console(number).open("ab") as console:
            self._console_offsets[number] = console.tell()
            process = loopback.spawn(command, self.directory, environment, console)
        self.running[number] = process
        self._started.append(process)
        return process

    def _console(self, number: int) -> Path:
        return self.member(number).directory / "console.log"

    def output(self, number: int) -> str:
        """Return a node's console output since its last start."""
        return self._console(number).read_bytes()[self._console_offsets[number] :].decode()

    def wait_for_output(self, number: int, text: str, within_s: float = SERVING_S_MAX) -> None:
        deadline = time.monotonic() + within_s
        while text not in self.output(number):
            assert time.monotonic() < deadline, self.output(number)
            time.sleep(0.05)

    def serves(self, number: int) -> bool:
        try:
            return bool(
                send_admin_request("127.0.0.1", self.member(number).nodetool_port, {"command": "health"}, 2).get(
                    "serving"
                )
            )
        except AdminUnreachable:
            return False

    def until_serving(self, *numbers: int) -> None:
        deadline = time.monotonic() + SERVING_S_MAX
        while not all(self.serves(number) for number in numbers):
            for number in numbers:
                assert self.running[number].poll() is None, self.output(number)
            assert time.monotonic() < deadline, "\n".join(self.output(number)[-2000:] for number in numbers)
            time.sleep(0.05)

    def wait_for_any_exit(self) -> list[int]:
        """Wait until a node exits, and return the numbers of all nodes that have exited."""
        deadline = time.monotonic() + SERVING_S_MAX
        while not (ended := [number for number, process in self.running.items() if process.poll() is not None]):
            assert time.monotonic() < deadline, [self.output(number) for number in self.running]
            time.sleep(0.05)
        return ended

    def ended(self, number: int) -> tuple[int, str]:
        """Wait for a node to exit, and return its exit code and output."""
        code, output = self.running[number].wait(STOPPED_S_MAX), self.output(number)
        assert "Traceback" not in output
        return code, output

    def fails(self, number: int, *words: str, by: str = "") -> tuple[int, str]:
        """Start a node that is expected to fail, and return its exit code and output."""
        for _ in range(5):
            self.start(number, *words, by=by)
            code, output = self.ended(number)
            if "address already in use" not in output.lower():  # another test's connection may hold the port
                break
            time.sleep(1)
        return code, output

    def end(self, number: int) -> int:
        """Stop a node with SIGTERM and return its exit code."""
        self.running[number].terminate()
        return self.running[number].wait(STOPPED_S_MAX)

    def close(self) -> None:
        for process in self._started:
            if process.poll() is None:
                process.kill()
            process.wait()
