"""Starts nodes by forking a process that has already imported the server, which saves over a second of CPU each.

The suite starts hundreds of nodes. With `pytest --fork-nodes`, those that a test launches through `loopback.spawn` are
forked. They are still separate processes that run `iotdb node`; nodes started by `sbin/` scripts are never forked.

As a program, this file is the server: it reads one JSON request per line and writes one JSON response per line.
"""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, Any

ROOT = Path(__file__).parents[2]
NODE_COMMAND = [sys.executable, "-P", "-m", "iotdb_cluster"]
# Forks inherit their server's hash seed. Several servers take turns, so that replicas and restarts get different seeds.
SERVERS = 5
STARTUP_VARIABLES = ("PYTHON", "LANG", "LC_", "LD_", "MALLOC_", "TZ")  # prefixes; a fork cannot change these


class ForkServer:
    """The connection to one server process."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", __name__],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def call(self, **request: Any) -> Any:
        with self._lock:
            print(json.dumps(request), file=self._process.stdin, flush=True)
            response = self._process.stdout.readline()
        if not response:
            raise RuntimeError(f"the fork server exited with code {self._process.wait()}")
        return json.loads(response)

    def close(self) -> None:
        self._process.stdin.close()
        self._process.stdout.close()
        self._process.wait()


class ForkedNode:
    """A forked node process, with the methods of `subprocess.Popen` that the tests use."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self._server = server
        self._lock = threading.Lock()
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with self._lock:  # the exit code can be collected only once
            if self.returncode is None:
                self.returncode = self._server.call(poll=self.pid)
        return self.returncode

    def wait(self, timeout: float = 120) -> int:
        deadline = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(f"the node with pid {self.pid}", timeout)
            time.sleep(0.01)
        return code

    def send_signal(self, signum: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, signum)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServers:
    """A replacement for `loopback.spawn`. It falls back on the original for another program or interpreter setup."""

    def __init__(self, original: Any) -> None:
        self._original = original
        self._environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        self._servers: list[ForkServer] = []
        self._forks = 0

    def spawn(self, command: Sequence[str], directory: Path, environment: Mapping[str, str], console: IO[bytes]) -> Any:
        program, arguments = command[: len(NODE_COMMAND)], command[len(NODE_COMMAND) :]
        if program != NODE_COMMAND or _startup_part(environment) != _startup_part(self._environment):
            return self._original(command, directory, environment, console)
        if not self._servers:
            self._servers = [ForkServer(self._environment) for _ in range(SERVERS)]
        self._forks += 1
        server = self._servers[self._forks % SERVERS]
        pid = server.call(arguments=arguments, directory=str(directory), environment=environment, console=console.name)
        return ForkedNode(server, pid)

    def close(self) -> None:
        for server in self._servers:
            server.close()


def _startup_part(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(STARTUP_VARIABLES)}


def _preload() -> None:
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # as `iotdb` does; threads do not survive a fork
    import iotdb_cluster.server.node  # noqa: F401
    from iotdb_cluster import sql
    from iotdb_cluster.dialects import CURRENT_DIALECT
    from iotdb_cluster.rpc.codec import idl

    idl.client(), idl.node(), sql.warm_up(), sql.warm_up(CURRENT_DIALECT)


def _become_node(request: dict[str, Any]) -> int:
    from iotdb_cluster.cli.main import main

    os.setsid()
    os.chdir(request["directory"])
    with open(os.devnull) as nothing, open(request["console"], "ab") as console:
        for descriptor, file in enumerate((nothing, console, console)):
            os.dup2(file.fileno(), descriptor)
    # The old object remembers that it was a pipe, to which a node would write its log with a delay.
    sys.stdout = open(sys.stdout.fileno(), "w", closefd=False)  # noqa: SIM115
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv = [str(ROOT / "iotdb_cluster" / "__main__.py"), *request["arguments"]]
    return main()


def serve() -> int:
    """Serve until the input ends. In a fork, return the node's exit code, so that the interpreter exits normally."""
    _preload()
    for line in sys.stdin:
        request = json.loads(line)
        if "poll" in request:
            pid, status = os.waitpid(request["poll"], os.WNOHANG)
            response = os.waitstatus_to_exitcode(status) if pid else None
        elif not (response := os.fork()):
            return _become_node(request)
        print(json.dumps(response), flush=True)
    os._exit(0)  # a normal exit would spend time on unloading the modules


if __name__ == "__main__":
    sys.exit(serve())
