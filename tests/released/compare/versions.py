"""The versions under comparison, their running nodes, and the cache of the releases' outcomes."""

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any

from tests.released.test_rolling_upgrade import extract
from tests.support.processes import ROOT, Processes
from tests.support.write_interfaces import Target, reserved_port

WORKING_TREE = "working tree"


@dataclass
class Installation:
    """A running node of one version with all ports enabled, and the commands of the same version."""

    target: Target
    postgres_port: int
    directory: Path  # the working directory of commands
    command_server: subprocess.Popen[str]

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run an `iotdb` command and capture its output."""
        words = list(map(str, arguments))
        print(json.dumps(words), file=self.command_server.stdin, flush=True)
        return subprocess.CompletedProcess(words, *json.loads(self.command_server.stdout.readline()))


@dataclass(frozen=True)
class Version:
    """The commit of a release, or the working tree. A release's source and outcomes are kept in `cache`."""

    name: str
    cache: Path

    def source(self) -> Path:
        if self.name == WORKING_TREE:
            return ROOT
        source = self.cache / self.name
        if not source.exists():
            self.cache.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=self.cache) as unfinished:
                extract(self.name, Path(unfinished)).rename(source)
        return source

    def cached(self, inputs: object, observe: Callable[[], Any]) -> Any:
        """Return the result of `observe` as JSON values. For a release, reuse today's result for the same inputs."""
        if self.name == WORKING_TREE:
            return json.loads(json.dumps(observe()))
        # The date is part of the key because import compares the years in a file with the current one.
        digest = hashlib.sha256(repr((inputs, date.today())).encode()).hexdigest()
        path = self.cache / f"{self.name}-outcomes" / f"{digest}.json"
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            unfinished = path.with_suffix(f".{os.getpid()}")
            unfinished.write_text(json.dumps(observe()))
            unfinished.rename(path)
        return json.loads(path.read_text())

    @contextmanager
    def running(self) -> Iterator[Installation]:
        """Start an empty node of this version."""
        source = self.source()
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="compare-")))
            mqtt_port = stack.enter_context(reserved_port())
            postgres_port = stack.enter_context(reserved_port())
            cluster = Processes(
                directory / "cluster",
                nodes=1,
                checkout=source,
                enable_mqtt_service="true",
                mqtt_host="127.0.0.1",
                mqtt_port=mqtt_port,
                enable_postgres_port="true",
                postgres_port=postgres_port,
            )
            stack.callback(cluster.kill, 1)  # a clean shutdown would flush data that nobody reads
            cluster.loopback.start()
            target = Target(cluster, mqtt_port)
            stack.callback(target.admin.abandon)

            command_server = subprocess.Popen(
                [sys.executable, "-P", Path(__file__).with_name("command_server.py")],
                cwd=directory,
                env=os.environ | {"PYTHONPATH": str(source), "TZ": "UTC"},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(command_server)
            stack.callback(command_server.kill)
            yield Installation(target, postgres_port, directory, command_server)
