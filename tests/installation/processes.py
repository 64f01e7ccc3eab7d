"""Runs a plan on real processes on loopback. The edge starts on the previous release."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import uvloop

from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.runtime.world import real_world
from tests.installation.cluster import Address, Port
from tests.installation.plan import Plan
from tests.installation.scenario import LIMIT_MS, Outcome, Scenario
from tests.installation.sessions import PATIENCE_S
from tests.installation.webhooks import LoopbackWebhook
from tests.released.test_rolling_upgrade import PREVIOUS_RELEASE, extract
from tests.support.message_sinks import WebhookSink
from tests.support.processes import KEYS, ROOT, free_offset

HOST = "127.0.0.1"
PORT_KEYS: dict[Port, str] = {
    "meta": "internal_meta_port",
    "client": "cluster_rpc_port",
    "nodetool": "nodetool_port",
    "web": "web_port",
    "mqtt": "mqtt_port",
    "postgres": "postgres_port",
}
# An offset reserves 20 web and 20 client ports. Clusters have at most 10 nodes, so the rest is free for these.
BORROWED_RANGES: dict[Port, Port] = {"mqtt": "web", "postgres": "client"}
NODES_MAX = 10
SETTING_KEYS = {
    "replication": "default_replica_num",
    "memtable_flush_bytes": "memtable_size_threshold",
    "cleanup_interval_ms": "metadata_cleanup_interval_ms",
    "log_entries_max": "max_persist_raft_log_number_on_disk",
    **{name: name for name in ("partition_shards", "shard_min_devices", "scrub_interval_ms", "timestamp_precision")},
}


def _keys_of(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration keys for those settings of a plan that have one."""
    keys = {key: settings[name] for name, key in SETTING_KEYS.items() if name in settings}
    if "partition_interval_ms" in settings:
        keys["partition_interval"] = settings["partition_interval_ms"] // 1000
    return keys


class NodeProcesses:
    """Implements `Cluster`. Nodes run the source in `checkout` until they are stopped cleanly."""

    def __init__(self, directory: Path, size: int, settings: Mapping[str, Any], checkout: Path) -> None:
        self.world = real_world()
        self.members = list(range(1, size + 1))
        self.repository = str(directory / "repository")
        self.per_ms = PER_MS[settings["timestamp_precision"]]
        self.machines = None
        self._directory = directory
        self.founders = list(self.members)
        self._numbers = count(size + 1)
        self._offset = free_offset()
        self._keys = {**KEYS, **_keys_of(settings)}
        self._checkouts = dict.fromkeys(self.members, checkout)
        self._arguments: dict[int, list[str]] = {}
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        for node in self.members:
            self._configure(node)

    def _layout(self, node: int) -> LoopbackNode:
        return LoopbackNode(node, self._directory / f"node{node}", self._offset)

    def _configure(self, node: int) -> None:
        assert node <= NODES_MAX, "too many nodes have joined: use fewer rounds"
        layout = self._layout(node)
        keys = {
            **self._keys,
            **{key: self.address(node, port)[1] for port, key in PORT_KEYS.items()},
            "internal_data_port": layout.data_port,
            "cluster_rpc_ip": HOST,
            "rpc_address": HOST,
            "seed_nodes": ",".join(self._layout(member).seed for member in self.members),
            "enable_mqtt_service": "true",
            "enable_postgres_port": "true",
        }
        layout.conf.mkdir(parents=True)
        (layout.conf / CLUSTER_FILE).write_text("".join(f"{key}={value}\n" for key, value in keys.items()))

    def address(self, node: int, port: Port) -> Address:
        if port in BORROWED_RANGES:
            return self.address(node + NODES_MAX, BORROWED_RANGES[port])
        return HOST, self._layout(node).port(PORT_KEYS[port])

    def start(self, node: int) -> None:
        if node in self._processes:
            return
        layout = self._layout(node)
        command = [sys.executable, "-P", "-m", "iotdb_cluster", "node", "-c", layout.conf, "-home", layout.directory]
        with (self._directory / f"node{node}.log").open("ab") as log:
            self._processes[node] = subprocess.Popen(
                [*command, *self._arguments.get(node, ())],
                cwd=layout.directory,
                env={**os.environ, "PYTHONPATH": str(self._checkouts[node])},
                stdout=log,
                stderr=log,
            )

    def kill(self, node: int) -> None:
        if process := self._processes.pop(node, None):
            process.kill()
            process.wait()

    async def stop(self, node: int) -> None:
        process = self._processes[node]
        process.terminate()
        code = await asyncio.to_thread(process.wait, PATIENCE_S)
        assert code == 0, f"node {node} has exited with {code}"
        del self._processes[node]
        self._checkouts[node] = ROOT

    def add(self, replaces: int = 0) -> int:
        node = next(self._numbers)
        self._configure(node)
        self._checkouts[node] = self._checkouts[self.members[0]]
        self._arguments[node] = ["-a", "--replace", str(replaces)] if replaces else ["-a"]
        self.members.append(node)
        self.start(node)
        return node

    def wipe(self) -> None:
        self.members = list(self.founders)
        for node in self.members:
            shutil.rmtree(self._layout(node).directory)
            self._configure(node)
            self._checkouts[node] = ROOT

    @contextmanager
    def hanging(self, node: int) -> Iterator[None]:
        if process := self._processes.get(node):
            process.send_signal(signal.SIGSTOP)
        yield
        if process:
            process.send_signal(signal.SIGCONT)

    isolated = hanging  # loopback cannot be partitioned without privileges

    def data_files(self, node: int) -> dict[str, int]:
        sizes = {}
        for directory, _, names in os.walk(self._layout(node).directory):
            for path in (Path(directory, name) for name in names if name.endswith(".chunk")):
                with suppress(FileNotFoundError):  # the node has just removed it
                    sizes[str(path)] = path.stat().st_size
        return sizes

    def flip_bit(self, _: int, path: str, offset: int) -> None:
        with suppress(FileNotFoundError), Path(path).open("r+b") as file:
            (byte,) = os.pread(file.fileno(), 1, offset)
            os.pwrite(file.fileno(), bytes([byte ^ 1]), offset)

    def close(self) -> None:
        for node in list(self._processes):
            self.kill(node)
        self.world.workers.close()


def run_on_processes(plan: Plan) -> Outcome:
    """Run a plan. The directories and logs of a failed run are kept."""
    directory = Path(tempfile.mkdtemp(prefix="installation-"))
    previous = extract(PREVIOUS_RELEASE, directory)

    async def run() -> Outcome:
        with (
            closing(NodeProcesses(directory / "edge", plan.nodes, plan.settings, previous)) as edge,
            closing(
                NodeProcesses(directory / "center", plan.choice("center_nodes"), plan.center_settings, ROOT)
            ) as center,
            WebhookSink() as sink,
        ):
            for cluster in (edge, center):
                for node in cluster.members:
                    cluster.start(node)
            scenario = Scenario(plan, edge, center, LoopbackWebhook(sink))
            try:
                await asyncio.wait_for(scenario.run(), LIMIT_MS / 1000)
            except Exception as error:
                return scenario.outcome(error)
            return scenario.outcome(None)

    outcome = uvloop.run(run())
    if outcome.promise:
        outcome.failure += f"\nthe nodes' files and logs are in {directory}"
    else:
        shutil.rmtree(directory)
    return outcome
