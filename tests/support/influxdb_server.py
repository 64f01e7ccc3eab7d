"""Runs a real InfluxDB 1 on the loopback interface."""

import os
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import requests

from tests.support.write_interfaces import reserved_port, until

PROGRAMS = ("influxd", "influx", "influx_inspect")
_CONFIGURATION = """
reporting-enabled = false
reporting-disabled = true
bind-address = "127.0.0.1:{backup_port}"
[meta]
dir = "{directory}/meta"
[data]
dir = "{directory}/data"
wal-dir = "{directory}/wal"
cache-snapshot-write-cold-duration = "1s"
[monitor]
store-enabled = false
[http]
bind-address = "127.0.0.1:{port}"
"""


class RealInfluxDb(NamedTuple):
    """A running server without authentication. `directory` has its `data` and `wal`."""

    port: int
    directory: Path

    def write(self, database: str, lines: Iterable[str], policy: str = "") -> None:
        url = f"http://127.0.0.1:{self.port}/write"
        response = requests.post(url, "\n".join(lines).encode(), params={"db": database, "rp": policy}, timeout=60)
        assert response.status_code == 204, response.text

    def query(self, database: str, text: str) -> list[dict[str, Any]]:
        """Return the tags and columns of each point of a result, with times in nanoseconds."""
        parameters = {"db": database, "q": text, "epoch": "ns"}
        (result,) = requests.post(f"http://127.0.0.1:{self.port}/query", parameters, timeout=60).json()["results"]
        assert "error" not in result, result
        return [
            series.get("tags", {}) | dict(zip(series["columns"], values, strict=True))
            for series in result.get("series", ())
            for values in series["values"]
        ]

    def wait_until_settled(self) -> None:
        """Wait until all points are in TSM files, and no compaction is due that would replace them during an export."""

        def is_settled() -> bool:
            # A delete leaves a tombstone, which only a compaction removes.
            if any(file.suffix in (".tombstone", ".tmp") for file in self.directory.glob("data/*/*/*/*")):
                return False
            with suppress(FileNotFoundError):
                return not any(file.stat().st_size for file in self.directory.glob("wal/**/*.wal"))
            return False

        assert until(is_settled)


@contextmanager
def real_influxdb(directory: Path) -> Iterator[RealInfluxDb]:
    with reserved_port() as port, reserved_port() as backup_port, (directory / "influxd.log").open("w") as log:
        configuration = directory / "influxdb.conf"
        configuration.write_text(_CONFIGURATION.format(directory=directory, port=port, backup_port=backup_port))
        command = ["influxd", "run", "-config", str(configuration)]
        with subprocess.Popen(command, env={"PATH": os.environ["PATH"]}, stdout=log, stderr=log) as server:

            def is_listening() -> bool:
                with suppress(requests.ConnectionError):
                    return requests.get(f"http://127.0.0.1:{port}/ping", timeout=60).ok
                return False

            try:
                until(lambda: server.poll() is not None or is_listening())
                assert is_listening(), (directory / "influxd.log").read_text()
                yield RealInfluxDb(port, directory)
            finally:
                server.kill()
