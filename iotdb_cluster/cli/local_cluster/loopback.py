"""Manages a cluster of node processes on this machine's loopback interface, for `iotdb start` and `iotdb demo`.

`DIR/cluster.json` records the number of nodes (including removed ones), the number of initial members, the replication
factor, the port offset, substitute ports and the timestamp precision. `DIR/node<i>/` holds the `conf/`, `logs/`,
`node.pid` and `data/` of the i-th node. A node that was removed from the cluster has the file `removed` there, and is
not started again.

That number is not the node's identifier, which changes when the node is replaced. So messages say "node4" for a
directory, and "node 4" only for an identifier, which is what `iotdb remove 4` takes.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

import click

from iotdb_cluster.cli.client.admin_client import AdminUnreachable, NodetoolClient
from iotdb_cluster.cli.client.change_progress import format_work_left
from iotdb_cluster.cli.local_cluster.port_choice import PORT_RANGES, free_substitute, ports_from, usual_port
from iotdb_cluster.cli.local_cluster.stop import signal_node
from iotdb_cluster.cluster.config import BadConfiguration
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE
from iotdb_cluster.cluster.config.property_files import PropertyFile, behavior_keys, parse_properties, shared_keys
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.warning_text import WarningText, labeled
from iotdb_cluster.server.arguments import read_property_files
from iotdb_cluster.server.command_names import name_of
from iotdb_cluster.server.credentials import PASSWORD_VARIABLE, SECRET_FILE
from iotdb_cluster.server.exit_codes import DATA_UNUSABLE, UNREACHABLE, CommandFailed
from iotdb_cluster.server.homes import CHECKOUT, REMOVED_FILE, is_alive, permission_error, running_node
from iotdb_cluster.server.memory import usable_bytes
from iotdb_cluster.server.ports import PAUSE_S, WAIT_S, HeldPorts, connection_on, port_taken
from iotdb_cluster.server.processes.layout import PROCESS_MEMORY_BYTES
from iotdb_cluster.server.signals import STOP_SIGNALS

STATE_FILE = "cluster.json"
FREE_BYTES_MIN = 512 * 1024 * 1024  # disk space per node: two log segments, the reserve and some data
START_TIMEOUT_S = 60
ADD_TIMEOUT_S = 3_600  # for a new node to receive its data
STOP_TIMEOUT_S = 30
NODE_EXIT_CODES = range(1, 5)  # node exit codes that the command passes on
NODES_MAX = 64
MQTT_PORT = 1883
PORT_OFFSET_RANGE = (-8_000, 9_800)  # keeps all ports valid, and the ranges of different services disjoint


class StartError(CommandFailed):
    """The local cluster, or an additional node, could not be started."""


@dataclass(frozen=True, slots=True)
class LoopbackNode:
    """One node of the local cluster: its number, directory and ports.

    `substitutes` has the ports that replace those derived from the offset, by configuration key.
    """

    number: int
    directory: Path
    offset: int
    substitutes: Mapping[str, int] = field(default_factory=dict, compare=False)

    @property
    def name(self) -> str:
        """The name of the node's directory, by which messages refer to it."""
        return self.directory.name

    def port(self, key: str) -> int:
        """Return the node's port for a configuration key."""
        return self.substitutes.get(key) or usual_port(key, self.number, self.offset)

    @property
    def conf(self) -> Path:
        """The directory of the node's property files."""
        return self.directory / "conf"

    @property
    def meta_port(self) -> int:
        return self.port("internal_meta_port")

    @property
    def data_port(self) -> int:
        return self.port("internal_data_port")

    @property
    def client_port(self) -> int:
        return self.port("cluster_rpc_port")

    @property
    def nodetool_port(self) -> int:
        return self.port("nodetool_port")

    @property
    def web_port(self) -> int:
        return self.port("web_port")

    @property
    def port_option(self) -> str:
        """The option that makes a client command connect to this node, or "" if the default port does."""
        return "" if self.client_port == PORT_RANGES["cluster_rpc_port"].first else f" --port {self.client_port}"

    @property
    def tls_option(self) -> str:
        """The option that makes a client command use TLS, or "" if the node accepts logins without it."""
        keys = _configured_keys(self)
        is_optional = keys.get("rpc_tls_optional", "").lower() == "true"
        return " --ca FILE" if keys.get("rpc_tls_certificate") and not is_optional else ""

    @property
    def postgres_port(self) -> str | None:
        """The PostgreSQL port from the node's property files or else from its offset, or None if it is disabled."""
        keys = _configured_keys(self)
        if keys.get("enable_postgres_port", "").lower() != "true":
            return None
        return keys.get("postgres_port") or str(5432 + self.number - 1 + self.offset)

    @property
    def mqtt_port(self) -> str | None:
        """The MQTT port according to the node's property files, or None if it is disabled."""
        keys = _configured_keys(self)
        is_enabled = keys.get("enable_mqtt_service", "").lower() == "true"
        return keys.get("mqtt_port") or str(MQTT_PORT) if is_enabled else None

    @property
    def needed_ports(self) -> list[int]:
        return [self.meta_port, self.meta_port + 1, self.data_port, self.data_port + 1, self.client_port]

    @property
    def seed(self) -> str:
        return f"127.0.0.1:{self.meta_port}:{self.data_port}:{self.client_port}"

    @property
    def removed(self) -> bool:
        """True if the node's directory records that the node was removed from the cluster."""
        return (self.directory / REMOVED_FILE).exists()

    @property
    def pid(self) -> int | None:
        """The id of the process that runs this node, or None if it is not running."""
        return running_node(self.directory)


class LoopbackCluster:
    """A cluster of node processes on this machine, stored in one directory.

    `keys` are extra settings for newly written property files. The constructor raises `StartError` if `cluster.json` is
    corrupt.
    """

    def __init__(self, directory: Path, keys: Mapping[str, Any] | None = None) -> None:
        self.directory = directory.resolve()
        self.state_path = self.directory / STATE_FILE
        self.keys = dict(keys or {})
        self.nodes = 0
        self.initial_member_count = 0
        self.replication = 0
        self.offset = 0
        self.precision = "ms"  # `timestamp_precision` for a new cluster
        self.enables_postgres = False  # whether to enable the PostgreSQL port of the nodes that are launched
        self.enables_mqtt = False  # likewise
        self._substitutes: dict[int, dict[str, int]] = {}  # by node number; see `LoopbackNode`
        self._children: dict[int, subprocess.Popen[bytes]] = {}
        self._console_offsets: dict[int, int] = {}  # the size of each console log at launch
        try:
            state = json.loads(self.state_path.read_text())
            self.nodes, self.replication = int(state["nodes"]), int(state["replication"])
            self.offset = int(state["port_offset"])
            self.initial_member_count = int(state.get("founders", self.nodes))
            self.precision = str(state.get("timestamp_precision", "ms"))
            self._substitutes = {
                int(number): {key: int(port) for key, port in dict(ports).items()}
                for number, ports in dict(state.get("substitute_ports", {})).items()
            }
        except FileNotFoundError, NotADirectoryError:  # a new cluster
            return
        except PermissionError:
            raise permission_error(self.directory) from None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise StartError(f"{self.state_path} cannot be read: {error!r}", DATA_UNUSABLE) from None

    @property
    def members(self) -> list[LoopbackNode]:
        """All nodes of the cluster in order of their numbers, including removed ones."""
        return [
            LoopbackNode(i, self.directory / f"node{i}", self.offset, self._substitutes.get(i, {}))
            for i in range(1, self.nodes + 1)
        ]

    @property
    def current_members(self) -> list[LoopbackNode]:
        """The nodes that are not marked as removed."""
        return [member for member in self.members if not member.removed]

    def configure(
        self, nodes: int | None, replication: int | None, offset: int | None, precision: str | None = None
    ) -> None:
        """Validate and apply the options for a new cluster. For an existing one, raise `StartError` if they differ."""
        if not self.nodes:
            self.nodes, self.offset = 3 if nodes is None else nodes, offset or 0
            self.initial_member_count = self.nodes
            self.replication = min(3, self.nodes) if replication is None else replication
            self.precision = precision or self.precision
            if not 1 <= self.nodes <= NODES_MAX:
                raise StartError(f"invalid number of nodes {self.nodes}: expected a number from 1 to {NODES_MAX}")
            if not 1 <= self.replication <= self.nodes:
                raise StartError(
                    f"invalid replication factor {self.replication}: expected a number from 1 to {self.nodes} (the "
                    "number of nodes)"
                )
            if not PORT_OFFSET_RANGE[0] <= self.offset <= PORT_OFFSET_RANGE[1]:
                raise StartError(
                    f"invalid port offset {self.offset}: expected a number from {PORT_OFFSET_RANGE[0]} to "
                    f"{PORT_OFFSET_RANGE[1]}"
                )
            return
        for setting, requested, current in (
            ("nodes", nodes, len(self.current_members)),
            ("replicas", replication, self.replication),
            ("port offset", offset, self.offset),
            ("timestamp precision", precision, self._configured_precision()),
        ):
            if requested is not None and requested != current:
                raise StartError(
                    f"{self.directory} contains a cluster with {setting} = {current}, not {requested}: "
                    f"omit the option, or use another directory (--data); {name_of('start')} --add adds a node"
                )

    def move_ports(self, offset: int) -> None:
        """Change the port offset of a stopped cluster. The new addresses take effect at the next start."""
        self.offset = offset
        self._substitutes.clear()
        for member in self.current_members:
            addresses = self._addresses(
                member, [initial_member.seed for initial_member in self.members[: self.initial_member_count]]
            )
            for file in _property_files(member):
                if file.name == CLUSTER_FILE:
                    kept = [line for line in file.text.split("\n") if line.partition("=")[0].strip() not in addresses]
                    lines = [*kept, *(f"{key}={value}" for key, value in addresses.items())]
                    Path(file.path).write_text("\n".join(lines) + "\n", encoding="utf-8")
        self._save_state()

    @staticmethod
    def _addresses(member: LoopbackNode, seeds: Sequence[str]) -> dict[str, int | str]:
        return {**{key: member.port(key) for key in PORT_RANGES}, "seed_nodes": ",".join(seeds)}

    def start(self) -> list[LoopbackNode]:
        """Start the nodes that are not running, wait until all nodes serve, and return those that were started.

        On failure, stop those nodes again and raise `StartError`.
        """
        self._check_free_space(self._stopped_members())
        if not any(member.directory.exists() for member in self.members):  # later, other nodes know the addresses
            self._choose_first_ports()
        stopped = self._stopped_members()
        started: list[LoopbackNode] = []
        with self._reserved_ports(stopped):
            try:
                self._save_state()
                for member in stopped:
                    started.append(member)
                    self.launch(member)
                self.wait_until_serving()
            except BaseException:
                self.stop(started, quietly=True)
                raise
        return started

    def _stopped_members(self) -> list[LoopbackNode]:
        return [member for member in self.current_members if member.pid is None]

    def add(self, timeout_s: float = ADD_TIMEOUT_S) -> LoopbackNode:
        """Start a new node that joins the cluster, and return it once it serves clients and has received its data.

        On failure, stop the node and raise `StartError`. Its directory is deleted unless it has already joined.
        """
        running = [member for member in self.current_members if member.pid is not None]
        if not running:
            raise StartError(f"no node of {self.directory} is running: start the cluster first", UNREACHABLE)
        if len(self.members) >= NODES_MAX:
            raise StartError(
                f"the directory has reached the limit of {NODES_MAX} nodes, including removed ones: its port range is "
                "exhausted"
            )
        status = self._membership_status(running)
        self.replication = status.replication
        seeds = [node.address for node in status.nodes]
        for other in self.current_members:
            if other.pid is None and other.seed not in seeds:  # it was removed while it was down
                (other.directory / REMOVED_FILE).write_text("removed while it was down\n")
        self.enables_postgres |= running[0].postgres_port is not None and "postgres_port" not in self.keys
        self.enables_mqtt |= running[0].mqtt_port is not None and "mqtt_port" not in self.keys
        self.nodes += 1
        member = self.members[-1]
        try:
            self._check_free_space([member])
            self._substitute_ports(member, PORT_RANGES, port_taken)
            member = self.members[-1]
            with self._reserved_ports([member]):
                self._save_state()
                self.launch(member, seeds)
                self._wait_until_joined(member, running, timeout_s)
        except BaseException:
            self.stop([member], quietly=True)
            if not (member.directory / "data" / "system" / "joined").exists():
                shutil.rmtree(member.directory, ignore_errors=True)
                self.nodes -= 1
                self._substitutes.pop(member.number, None)
                self._save_state()
            raise
        return member

    def identifier(self, member: LoopbackNode) -> int | None:
        """Return a node's identifier in the cluster, or None if it is not a member. Raises `StartError`."""
        status = self._membership_status([member, *self.current_members])
        return next((node.id for node in status.nodes if node.address == member.seed), None)

    def _membership_status(self, members: Sequence[LoopbackNode]) -> nodetool.Migration:
        """Return the status of the current membership change from the first of `members` that responds."""
        failure = "no node is running"
        for member in members:
            try:
                response = NodetoolClient("127.0.0.1", member.nodetool_port).send(nodetool.GetMigration())
            except AdminUnreachable as error:
                failure = str(error)
                continue
            if isinstance(response, nodetool.Migration):
                return response
            failure = response.error if isinstance(response, nodetool.Failure) else "the cluster is being created"
        raise StartError(f"no node of {self.directory} reports the cluster's state: {failure}", UNREACHABLE)

    def _wait_until_joined(self, member: LoopbackNode, others: Sequence[LoopbackNode], timeout_s: float) -> None:
        start_deadline, data_deadline = time.monotonic() + START_TIMEOUT_S, time.monotonic() + timeout_s
        while not self._is_serving(member):
            self._check_alive(member)
            if time.monotonic() > start_deadline:
                raise StartError(
                    f"{member.name} is not ready after {START_TIMEOUT_S} s: {self._last_output(member)}",
                    UNREACHABLE,
                )
            time.sleep(0.05)
        last_reported = ""
        while True:
            status = self._membership_status([member, *others])
            if status.change is None:
                return
            if (progress := format_work_left(status)) != last_reported:
                last_reported = progress
                click.echo(f"{member.name} has joined; {progress}", err=True)
            if time.monotonic() > data_deadline:
                raise StartError(
                    f"{member.name} has not received its data after {timeout_s:.0f} s: "
                    f"{'; '.join(status.waiting) or status.steps[:1]}",
                    UNREACHABLE,
                )
            time.sleep(0.2)

    def stop(self, members: list[LoopbackNode], quietly: bool = False) -> int:
        """Stop the nodes, killing any that outlast the timeout. Return how many were running."""
        running = [(member, pid) for member in members if (pid := self.pid(member)) is not None]
        for member, pid in running:
            if not quietly:
                click.echo(f"stopping {member.name} (pid {pid})")
            self._signal(member.number, pid, signal.SIGTERM)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for member, pid in running:
            while self._is_running(member.number, pid) and time.monotonic() < deadline:
                time.sleep(0.02)
            if self._is_running(member.number, pid):
                click.echo(f"{member.name} did not stop within {STOP_TIMEOUT_S} s: killing it", err=True)
                self._signal(member.number, pid, signal.SIGKILL)
                while self._is_running(member.number, pid):
                    time.sleep(0.02)
        return len(running)

    def pid(self, member: LoopbackNode) -> int | None:
        """Return a node's process id, even before it has written its pid file, or None if it is not running."""
        child = self._children.get(member.number)
        return child.pid if child is not None and child.poll() is None else member.pid

    def _is_running(self, number: int, pid: int) -> bool:
        child = self._children.get(number)
        return child.poll() is None if child is not None and child.pid == pid else is_alive(pid)

    def _signal(self, number: int, pid: int, signum: signal.Signals) -> None:
        if self._is_running(number, pid):
            signal_node(pid, signum)

    # --- steps --------------------------------------------------------------------------------------------------------

    def _save_state(self) -> None:
        state = {
            "version": 1,
            "nodes": self.nodes,
            "founders": self.initial_member_count,
            "replication": self.replication,
            "port_offset": self.offset,
            "timestamp_precision": self.precision,
            **({"substitute_ports": self._substitutes} if self._substitutes else {}),
        }
        temporary = self.state_path.with_suffix(".new")
        temporary.write_text(json.dumps(state) + "\n")
        temporary.replace(self.state_path)

    def _check_free_space(self, stopped: list[LoopbackNode]) -> None:
        try:
            self.directory.mkdir(0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise StartError(f"cannot create the data directory: {error}", DATA_UNUSABLE) from None
        free = shutil.disk_usage(self.directory).free
        if free < FREE_BYTES_MIN * max(1, len(stopped)):
            raise StartError(
                f"{self.directory} has {free >> 20} MiB free; each node needs {FREE_BYTES_MIN >> 20} MiB", DATA_UNUSABLE
            )

    def _choose_first_ports(self) -> None:
        """Avoid the ports that connections hold. A listener is probably another cluster, which is an error."""
        for member in self.members:
            self._substitute_ports(member, [key for key in PORT_RANGES if key != "cluster_rpc_port"], _is_connected)
        _wait_for_ports([member.client_port for member in self.members]).close()  # clients expect the usual ports
        for member in self.members:
            self._substitute_ports(member, ["cluster_rpc_port"], _is_connected)

    def _substitute_ports(self, member: LoopbackNode, keys: Iterable[str], is_held: Callable[[int], bool]) -> None:
        """Give a new node free ports in place of those of `keys` that are held."""
        for key in keys:
            usual = member.port(key)
            held = [port for port in ports_from(key, usual) if is_held(port)]
            if held and (substitute := free_substitute(key, usual, self._assigned_ports())) is not None:
                self._substitutes.setdefault(member.number, {})[key] = substitute
                click.echo(f"port {held[0]} is in use: {member.name} gets {key}={substitute}", err=True)

    def _assigned_ports(self) -> set[int]:
        """Return the ports of all present and future nodes."""
        future = [LoopbackNode(number, self.directory, self.offset) for number in range(self.nodes + 1, NODES_MAX + 1)]
        return {
            port for node in (*self.members, *future) for key in PORT_RANGES for port in ports_from(key, node.port(key))
        }

    @contextlib.contextmanager
    def _reserved_ports(self, stopped: list[LoopbackNode]) -> Iterator[None]:
        """Keep outgoing connections off the ports of nodes that are starting. Raise `StartError` if one is in use."""
        ports = [port for member in stopped for port in (*member.needed_ports, member.nodetool_port, member.web_port)]
        with contextlib.closing(_wait_for_ports(ports)):
            _check_ports(stopped)
            yield

    def launch(self, member: LoopbackNode, join_seeds: Sequence[str] = ()) -> None:
        """Start a node's process without waiting. With `join_seeds`, the node joins through those addresses."""
        member.directory.mkdir(0o700, exist_ok=True)
        member.conf.mkdir(exist_ok=True)
        (member.directory / "logs").mkdir(exist_ok=True)
        seeds = join_seeds or [initial_member.seed for initial_member in self.members[: self.initial_member_count]]
        model = self._model_for(member) if join_seeds else None
        properties = {
            **(_shared_keys(model) if model else {}),
            "cluster_rpc_ip": "127.0.0.1",
            "rpc_address": "127.0.0.1",
            **self._addresses(member, seeds),
            "default_replica_num": self.replication,
            **({} if join_seeds or self.precision == "ms" else {"timestamp_precision": self.precision}),
            "node_memory_mb": max(usable_bytes() // len(self.members), PROCESS_MEMORY_BYTES) // MIB,
            **self.keys,
        }
        file = member.conf / CLUSTER_FILE
        if not file.exists():
            _write_property_files(member, properties, model)
        # a file from an earlier release
        elif not any("rpc_address" in property_file.text for property_file in _property_files(member)):
            warn(WarningText(f"{file} does not set rpc_address=127.0.0.1: clients can connect from any address"))
        self._configure_postgres(member)
        self._configure_mqtt(member)
        command = [sys.executable, "-P", "-m", "iotdb_cluster", "node", "-c", str(member.conf)]
        with (member.directory / "logs" / "console.log").open("ab") as console, _defer_signals():
            self._console_offsets[member.number] = console.tell()
            self._children[member.number] = spawn(
                [*command, "-home", str(member.directory), *(["-a"] if join_seeds else [])],
                member.directory,
                {**os.environ, **({"PYTHONPATH": str(CHECKOUT)} if CHECKOUT else {})},
                console,
            )

    def _configure_postgres(self, member: LoopbackNode) -> None:
        """Enable a node's PostgreSQL port on request. An enabled port without a number gets one from the offset."""
        if self.enables_postgres and member.postgres_port is None:
            _set_key(member, "enable_postgres_port", "true")
        if (port := member.postgres_port) is not None:
            _assign_port(member, "PostgreSQL", "postgres_port", port)

    def _configure_mqtt(self, member: LoopbackNode) -> None:
        """Enable a node's MQTT port on request. One that is enabled already keeps its number, which devices know."""
        if self.enables_mqtt and member.mqtt_port is None:
            _assign_port(member, "MQTT", "mqtt_port", str(MQTT_PORT + member.number - 1 + member.offset))
            _set_key(member, "enable_mqtt_service", "true")

    def _model_for(self, new: LoopbackNode) -> LoopbackNode:
        """Return the node whose settings a new one inherits. The user may have edited them since the first start."""
        return next(member for member in self.current_members if member.number != new.number)

    def _configured_precision(self) -> str:
        """Return the timestamp precision from the property files, or from `cluster.json` if they do not set it."""
        return (
            next((_shared_keys(member).get("timestamp_precision") for member in self.current_members), None)
            or self.precision
        )

    def wait_until_serving(self, members: Sequence[LoopbackNode] | None = None) -> None:
        """Wait until `members` (default: all) serve clients. Raise `StartError` if one exits or the wait times out."""
        deadline = time.monotonic() + START_TIMEOUT_S
        waiting = {member.number: member for member in (self.current_members if members is None else members)}
        while waiting:
            for number, member in list(waiting.items()):
                if self._is_serving(member):
                    del waiting[number]
                elif self.pid(member) is None and member.removed:
                    click.echo(f"{member.name} is skipped: {self._last_output(member)}", err=True)
                    del waiting[number]
                else:
                    self._check_alive(member)
            if waiting and time.monotonic() > deadline:
                details = ", ".join(f"{member.name}: {self._last_output(member)}" for member in waiting.values())
                raise StartError(f"not ready after {START_TIMEOUT_S} s: {details}", UNREACHABLE)
            time.sleep(0.05)

    def _check_alive(self, member: LoopbackNode) -> None:
        """Raise `StartError` with a node's exit code if its process has exited."""
        if self.pid(member) is None:
            child = self._children.get(member.number)
            code = UNREACHABLE if child is None or child.returncode not in NODE_EXIT_CODES else child.returncode
            raise StartError(f"{member.name} exited: {self._last_output(member)}", code)

    def _last_output(self, member: LoopbackNode) -> str:
        """Return the last error, or else the last line, that a node has printed since its launch."""
        with contextlib.suppress(OSError), (member.directory / "logs" / "console.log").open("rb") as console:
            console.seek(self._console_offsets.get(member.number, 0))
            lines = console.read().decode(errors="replace").strip().splitlines()
            failures = [line for line in lines if " ERROR " in line or " CRITICAL " in line]
            if "Traceback" in "".join(lines):
                return f"{': '.join(dict.fromkeys([*failures[-1:], lines[-1]]))} (full output in {console.name})"
            if lines:
                return (failures or lines)[-1]
        return f"no output in {member.directory / 'logs'}"

    def _is_serving(self, member: LoopbackNode) -> bool:
        try:
            health = NodetoolClient("127.0.0.1", member.nodetool_port).send(nodetool.GetHealth(), timeout_s=2)
        except AdminUnreachable:
            health = None
        if isinstance(health, nodetool.Health) and health.client_port == member.client_port:
            return health.serving
        if member.number in self._children:  # another process may hold the nodetool port, so check the log
            with (member.directory / "logs" / "console.log").open("rb") as console:
                console.seek(self._console_offsets[member.number])
                return f"serves clients on port {member.client_port}".encode() in console.read()
        return member.pid is not None and port_taken(member.client_port)


def spawn(
    command: Sequence[str], directory: Path, environment: Mapping[str, str], console: IO[bytes]
) -> subprocess.Popen[bytes]:
    """Start a process in its own session, with its output appended to `console`."""
    return subprocess.Popen(
        command,
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=console,
        stderr=console,
        start_new_session=True,
    )


def login_hint() -> str:
    """Return how to log in to a cluster that was first started with this environment."""
    return f"user root, password {f'${PASSWORD_VARIABLE}' if PASSWORD_VARIABLE in os.environ else 'root'}"


def _is_connected(port: int) -> bool:
    """Return whether a connection, and not a listener, keeps a node from using this port."""
    return port_taken(port) and bool(connection_on(port))


def _wait_for_ports(ports: Sequence[int]) -> HeldPorts:
    """Reserve the ports that are free or that connections release soon. The caller must close the result."""
    held = HeldPorts((("127.0.0.1", port) for port in ports), brief=ports)
    last_reported: list[str] = []
    for lines in held.wait():
        if lines != last_reported:
            click.echo(f"waiting up to {WAIT_S} s: {'; '.join(lines)}", err=True)
            last_reported = lines
        time.sleep(PAUSE_S)
    return held


def warn(warning: WarningText) -> None:
    click.echo(labeled(warning, lower=True), err=True)


def _check_ports(stopped: Sequence[LoopbackNode]) -> None:
    """Raise `StartError` if a port that a node needs is in use, and warn about the optional ones."""
    in_use = {port: member.name for member in stopped for port in member.needed_ports if port_taken(port)}
    remotes = {port: connection_on(port) for port in in_use}
    if not all(remotes.values()):
        listed = ", ".join(f"{port} ({name})" for port, name in in_use.items())
        raise StartError(
            f"ports in use on 127.0.0.1: {listed}. Another cluster may be running: stop it "
            f"({name_of('stop')} --data ITS_DIRECTORY), or use other ports (--port-offset 1000)"
        )
    if in_use:
        port, name = next(iter(in_use.items()))
        raise StartError(
            f"port {port} of {name} is held by a connection to {remotes[port]}: close that connection "
            f"(`ss -tnp sport = :{port}` shows its program), and start again"
        )
    for member in stopped:
        for service, port in (("nodetool", member.nodetool_port), ("web", member.web_port)):
            if port_taken(port):
                warn(WarningText(f"port {port} is in use: {member.name} runs without {service}"))


def _property_files(member: LoopbackNode) -> list[PropertyFile]:
    try:
        return read_property_files(member.conf)
    except BadConfiguration as error:
        raise StartError(str(error)) from None


def _configured_keys(member: LoopbackNode) -> dict[str, str]:
    return {name: value for file in _property_files(member) for _, name, value in parse_properties(file.text)}


def _assign_port(member: LoopbackNode, protocol: str, key: str, default: str) -> None:
    """Give an optional port a number unless it has one, and warn if that is in use. Raises StartError."""
    configured = _configured_keys(member).get(key)
    port = configured or default
    if not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise StartError(f"{port} is not a valid {protocol} port: set {key} in {member.conf}")
    if not configured:
        _set_key(member, key, port)
    if port_taken(int(port)):
        advice = f"change {key} in {member.conf}"
        warn(WarningText(f"port {port} is in use: {member.name} runs without it; {advice}"))


def _write_property_files(member: LoopbackNode, properties: Mapping[str, Any], model: LoopbackNode | None) -> None:
    """Write a new node's `properties`, and add the other limits and switches of `model` to the same files."""
    keys_by_file: dict[str, dict[str, Any]] = {CLUSTER_FILE: dict(properties)}
    for file in _property_files(model) if model else ():
        if inherited := {name: value for name, value in behavior_keys(file).items() if name not in properties}:
            keys_by_file.setdefault(file.name, {}).update(inherited)
    head = "# Written at the first start. All keys: iotdb docs configuration\n"
    for name, keys in keys_by_file.items():
        if not (path := member.conf / name).exists():  # the user may have prepared one
            path.write_text(head + "".join(f"{key}={value}\n" for key, value in keys.items()), encoding="utf-8")


def _set_key(member: LoopbackNode, name: str, value: str) -> None:
    """Append a key to the property file that is read last, so that it overrides any earlier value."""
    file = _property_files(member)[-1]
    Path(file.path).write_text(f"{file.text.rstrip()}\n{name}={value}\n", encoding="utf-8")


def _shared_keys(member: LoopbackNode) -> dict[str, str]:
    """Return the keys of a node's property files that apply to the whole cluster."""
    secret = member.conf / SECRET_FILE
    default = {"cluster_secret_file": str(secret)} if secret.exists() else {}
    return default | shared_keys(_property_files(member), str(member.directory))


@contextlib.contextmanager
def _defer_signals() -> Iterator[None]:
    """Defer SIGINT and SIGTERM to the end of the block, so that a new child process is recorded before cleanup runs."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    received: list[int] = []
    previous_handlers = {
        signum: signal.signal(signum, lambda number, _: received.append(number)) for signum in STOP_SIGNALS
    }
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
        for number in received[:1]:
            signal.raise_signal(number)
