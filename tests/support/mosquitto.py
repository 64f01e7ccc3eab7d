"""Runs Mosquitto with the bridge that the manual describes."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.write_interfaces import PASSWORD, ROOT, reserved_port, until

(BRIDGE,) = re.findall(r"^connection iotdb[^`]*", (ROOT / "docs" / "mqtt-delivery.md").read_text(), re.MULTILINE)
MOSQUITTO = shutil.which("mosquitto", path=f"{os.environ['PATH']}:/usr/sbin")


class Broker(NamedTuple):
    port: int
    log: Path

    def connections(self) -> int:
        """Return how often the bridge has received CONNACK."""
        return self.log.read_text().count("Received CONNACK")


@contextmanager
def broker_with_bridge(ports: Sequence[int], user: str, directory: Path, options: str = "") -> Iterator[Broker]:
    """Start a broker whose bridge differs from the manual's only in addresses and login, and wait until it connects."""
    if MOSQUITTO is None:
        assert os.environ.get("CI") != "true", "CI must install mosquitto"
        pytest.skip("there is no Mosquitto on this machine (apt install mosquitto)")
    addresses = " ".join(f"127.0.0.1:{port}" for port in ports)
    bridge, replaced = re.subn(r"^address .+", f"address {addresses}", BRIDGE, flags=re.MULTILINE)
    assert replaced == 1
    bridge = bridge.replace("username bridge", f"username {user}").replace("secret-1843", PASSWORD)
    log = directory / "mosquitto.log"
    with reserved_port() as port, log.open("w") as output:
        (directory / "conf").write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\n{bridge}{options}\n")
        with subprocess.Popen([MOSQUITTO, "-v", "-c", directory / "conf"], stdout=output, stderr=output) as process:
            try:
                broker = Broker(port, log)
                assert until(broker.connections, 20), log.read_text()
                yield broker
            finally:
                process.kill()
