"""`iotdb start --mqtt`."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.mqtt_packets import Link, connect, message
from tests.support.processes import Processes
from tests.support.write_interfaces import ROOT


@pytest.mark.slow
def test_start_opens_and_prints_the_port_once_the_node_is_stopped(tmp_path: Path) -> None:
    def start(*options: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "iotdb_cluster", "start", *options, "--data", str(tmp_path)]
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)

    with Processes(tmp_path, nodes=1) as cluster:
        assert "--mqtt has no effect on running nodes" in start("--mqtt").stderr
        cluster.stop()
        port = 1883 + cluster.loopback.offset
        started = start("--mqtt")
        assert "in use" not in started.stderr
        for output in started.stdout, start().stdout:
            assert f"MQTT devices publish to 127.0.0.1, port {port}\n" in output
        with closing(Link(port, connect())) as device:
            assert device.acknowledged(message("root.hall.oven", 1)) == [0]
