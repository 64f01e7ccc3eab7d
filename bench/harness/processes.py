"""A cluster of node processes on free loopback ports, for benchmarks and tests."""

import atexit
import itertools
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from iotdb_cluster.cli.local_cluster import loopback
from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster, LoopbackNode

ROOT = Path(__file__).parents[2]
# The spacing of offsets, which limits the ports of each kind in a cluster. Client ports are above the usual
# ephemeral range; see also `_held`.
PORTS_PER_KIND = 20
RELEASED_OFFSET = 6_000  # the data of release 51cbfc0 in tests/released uses these ports
OFFSETS = [offset for offset in range(5_440, 9_000, PORTS_PER_KIND) if offset != RELEASED_OFFSET]
# An offset keeps 41 descriptors open, and clients that call select() fail beyond descriptor 1,023.
OFFSETS_BEFORE_REUSE = 12
PORTS_S_MAX = 120  # the wait for ports that another run of the same test holds
KEYS = {"max_raft_log_persist_data_size_per_file": 8_388_608, "disk_free_min_bytes": 1_048_576}
FIXED_PORT_BASES = (9003, 18080, 55560)  # meta, web, clients
EPHEMERAL_PORT_BASES = (31999, 40010)  # nodetool, data: in or near the ephemeral range
# Sockets that stay bound until this process exits, by offset. A node can still listen on their ports (SO_REUSEADDR),
# but outgoing connections cannot take them, so they are free when a node starts late or restarts.
_held: dict[int, list[socket.socket]] = {}
_locks: dict[int, socket.socket] = {}  # by offset; see `_lock`


def free_offset(*, unused: bool = False) -> int:
    """Reserve and return a port offset at which a small cluster can listen on all its ports.

    No other process gets the same offset from this function until this process exits. With `unused`, no closed
    connection lingers on the ports either, so that they can be the source ports of connections.
    """
    # Least recently reserved first, because a recent cluster of this process may not have started yet.
    own = [offset for offset in _held if offset in _locks]
    others = [offset for offset in OFFSETS if offset not in _held]
    random.Random(f"{os.getpid()} {time.monotonic_ns()}").shuffle(others)
    offsets = own + others if len(own) >= OFFSETS_BEFORE_REUSE else others + own
    end = time.monotonic() + PORTS_S_MAX
    while time.monotonic() < end:
        for offset in offsets:
            if not _lock(offset):
                continue
            if (not unused or _is_unused(offset)) and hold(offset):
                return offset
            if offset not in own:
                _locks.pop(offset).close()
        time.sleep(1)  # closed connections of an earlier test keep their ports for a minute
    raise RuntimeError(f"no offset had all its ports free within {PORTS_S_MAX} s")


def _lock(offset: int) -> bool:
    """Claim an offset until this process exits. Return False if another process has claimed it.

    Probing the TCP ports is not enough, because they are free while a node starts or restarts. The lock is a bound UDP
    socket: it has the same scope as the ports, does not conflict with them, and is released if the process is killed.
    """
    if offset not in _locks:
        lock = socket.socket(type=socket.SOCK_DGRAM)
        try:
            lock.bind(("127.0.0.1", FIXED_PORT_BASES[0] + offset))
        except OSError:
            lock.close()
            return False
        _locks[offset] = lock
    return True


def _is_unused(offset: int) -> bool:
    """Return whether no socket, not even a closed connection, has a port at this offset."""
    probes = _bind_ports(FIXED_PORT_BASES + EPHEMERAL_PORT_BASES, offset, reuse=False)
    _close(probes)
    return bool(probes)


def hold(offset: int) -> bool:
    """Reserve the ports of a small cluster at this offset. Return False if any of them is in use."""
    probes, kept = _bind_ports(FIXED_PORT_BASES, offset), _bind_ports(EPHEMERAL_PORT_BASES, offset)
    if probes and kept:
        _close([*probes, *_held.pop(offset, [])])
        _held[offset] = kept
        return True
    _close([*probes, *kept])
    return False


def release(port: int) -> None:
    """Let an outgoing connection use this port, if `hold` has reserved it."""
    for sockets in _held.values():
        for bound in sockets:
            if bound.getsockname()[1] == port:
                sockets.remove(bound)
                bound.close()
                return


def _busy_ports(offset: int, count: int) -> list[int]:
    """Return which of the first `count` ports of each kind are in use at this offset."""
    busy = []
    for base, index in itertools.product(FIXED_PORT_BASES + EPHEMERAL_PORT_BASES, range(count)):
        if not (probes := _bind_ports((base,), offset + index, 1)):
            busy.append(base + offset + index)
        _close(probes)
    return busy


def _bind_ports(
    bases: tuple[int, ...], offset: int, count: int = PORTS_PER_KIND, *, reuse: bool = True
) -> list[socket.socket]:
    """Bind a socket to each port of these ranges. Return an empty list if any port is in use."""
    bound: list[socket.socket] = []
    for port in (base + offset + i for base in bases for i in range(count)):
        probe = socket.socket()
        bound.append(probe)
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            _close(bound)
            return []
    return bound


def _close(sockets: Iterable[socket.socket]) -> None:
    for bound in sockets:
        bound.close()


@atexit.register
def _release() -> None:
    _close(itertools.chain(*_held.values(), _locks.values()))


class _CheckoutLoopback(LoopbackCluster):
    """A local cluster whose nodes run the released `node` command of another source tree."""

    def __init__(self, directory: Path, keys: Mapping[str, Any], checkout: Path) -> None:
        super().__init__(directory, keys)
        self._checkout = checkout.resolve()
        if not (self._checkout / "iotdb_cluster").is_dir():
            raise FileNotFoundError(f"{checkout} is not a source tree of this server")

    def launch(self, member: LoopbackNode, join_seeds: Sequence[str] = ()) -> None:
        original = loopback.spawn

        def spawn(
            command: Sequence[str], directory: Path, environment: Mapping[str, str], console: IO[bytes]
        ) -> subprocess.Popen[bytes]:
            if not (self._checkout / "iotdb_cluster" / "__main__.py").exists():  # as the first release starts nodes
                command = [sys.executable, "-m", "iotdb_cluster.tools.node", *command[command.index("node") + 1 :]]
                environment = {**environment, "MALLOC_ARENA_MAX": "2"}
            return original(command, directory, {**environment, "PYTHONPATH": str(self._checkout)}, console)

        # `LoopbackCluster` has no parameter for the program that it starts.
        loopback.spawn = spawn
        try:
            super().launch(member, join_seeds)
        finally:
            loopback.spawn = original


class Processes:
    """The node processes of one cluster directory, numbered from 1. They run for the duration of a `with` block.

    An existing cluster keeps its nodes and the ports recorded in its data, and waits until those ports are free.
    `checkout` selects another source tree for the nodes, `offset` is a result of `free_offset` for a new cluster, and
    `keys` are configuration keys.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        replication: int | None = None,
        *,
        checkout: Path | None = None,
        offset: int | None = None,
        **keys: Any,
    ) -> None:
        self.directory = directory
        self.loopback = (
            _CheckoutLoopback(directory, KEYS | keys, checkout) if checkout else LoopbackCluster(directory, KEYS | keys)
        )
        if self.loopback.nodes:
            self._wait_for_ports()
        else:
            self.loopback.configure(nodes, replication, offset or free_offset())
        self.started_s = 0.0

    def __enter__(self) -> Processes:
        began = time.monotonic()
        self.loopback.start()
        self.started_s = time.monotonic() - began
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _wait_for_ports(self) -> None:
        end = time.monotonic() + PORTS_S_MAX
        offset, count = self.loopback.offset, 2 * self.loopback.nodes  # a node has two meta and two data ports
        # Ports beyond those of the existing nodes are reserved if possible, but are not waited for.
        while not hold(offset) and (busy := _busy_ports(offset, count)):
            if time.monotonic() > end:
                raise RuntimeError(f"the ports {busy} are still in use after {PORTS_S_MAX} s")
            time.sleep(0.2)

    @property
    def members(self) -> list[LoopbackNode]:
        return self.loopback.members

    @property
    def ports(self) -> list[int]:
        """The client port of each node."""
        return [member.client_port for member in self.members]

    @property
    def pids(self) -> list[int]:
        """The process ids of all nodes, which must be running."""
        pids = [pid for member in self.members if (pid := self.pid(member.number))]
        if len(pids) < len(self.members):
            raise ProcessLookupError(f"a node is not running:\n{self.tails()}")
        return pids

    def member(self, number: int) -> LoopbackNode:
        return self.members[number - 1]

    def pid(self, number: int) -> int | None:
        return self.loopback.pid(self.member(number))

    def kill(self, number: int) -> None:
        """Kill a node with SIGKILL if it is running, and wait until it has exited."""
        pid = self.pid(number)
        if pid is not None:
            os.kill(pid, signal.SIGKILL)
            while self.pid(number) is not None:
                time.sleep(0.005)

    def launch(self, *numbers: int) -> None:
        """Start these nodes without waiting for them to be ready."""
        for number in numbers:
            self.loopback.launch(self.member(number))

    def wait(self) -> None:
        """Wait until every node serves clients."""
        self.loopback.wait_until_serving()

    def wait_for(self, number: int) -> None:
        """Wait until this node serves clients."""
        self.loopback.wait_until_serving([self.member(number)])

    def add(self, timeout_s: float = 120) -> int:
        """Add a node, wait until it has received its data, and return its number."""
        return self.loopback.add(timeout_s).number

    def remove(self, number: int, *, through: int, timeout_s: float = 120) -> subprocess.CompletedProcess[str]:
        """Remove a live or dead node by a request to node `through`, and wait until it has left."""
        seed, port = self.member(through).seed, str(self.member(number).meta_port)
        arguments = ["127.0.0.1", port, "-seed_nodes", seed, "-home", str(self.directory), "-t", str(timeout_s)]
        run = run_tool("remove", *arguments, timeout_s=timeout_s + 30)
        if run.returncode:
            raise RuntimeError(f"node {number} is not removed ({run.returncode}): {run.stdout}{run.stderr}")
        return run

    def stop(self) -> None:
        """Shut down all running nodes cleanly."""
        self.loopback.stop(self.members, quietly=True)

    def nodetool(self, *arguments: str, node: int = 1, timeout_s: float = 60) -> subprocess.CompletedProcess[str]:
        port = str(self.member(node).nodetool_port)
        return run_tool("nodetool", "-p", port, *arguments, timeout_s=timeout_s)

    def log(self, number: int) -> str:
        """Return a node's console output."""
        try:
            return (self.member(number).directory / "logs" / "console.log").read_text(errors="replace")
        except FileNotFoundError:
            return ""

    def complaints(self) -> list[str]:
        """Return the errors and tracebacks in the nodes' logs."""
        markers = (" ERROR ", " CRITICAL ", "Traceback ", "never awaited", "never retrieved")
        return [
            f"node {member.number}: {line}"
            for member in self.members
            for line in self.log(member.number).splitlines()
            if any(marker in line for marker in markers)
        ]

    def tails(self, lines: int = 25) -> str:
        """Return the end of each node's log, for a failure report."""
        parts = []
        for member in self.members:
            parts.append(f"--- node {member.number} (pid {self.pid(member.number)})")
            parts += self.log(member.number).splitlines()[-lines:]
        return "\n".join(parts)


def run_tool(name: str, *arguments: str, timeout_s: float = 60, tree: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run a subcommand of `iotdb` from a source tree, and capture its output."""
    return subprocess.run(
        [sys.executable, "-m", "iotdb_cluster", name, *arguments],
        cwd=tree,
        env={**os.environ, "PYTHONPATH": str(tree)},
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
