"""Runs the commands of docs/operations.md in order, with separate ports and data."""

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import processes

pytestmark = pytest.mark.slow(seconds=35)

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
PORT = re.compile(r"(?<![\d.])(9009|31999|32099)(?!\d)")
TOOL_PORT = 31_999
BLOCK_S_MAX = 300


class Shell:
    """Runs commands of the document in an empty directory; every port is `offset` from the default."""

    def __init__(self, directory: Path, offset: int) -> None:
        self.directory = directory
        self.offset = offset

    def translate(self, line: str) -> str:
        """Rewrite a documented command to use this checkout and the test's ports."""
        line = PORT.sub(lambda match: str(int(match[1]) + self.offset), line)
        words = line.split()
        if words[:2] == ["iotdb", "nodetool"] and "-p" not in words:
            line = line.replace("iotdb nodetool", f"iotdb nodetool -p {TOOL_PORT + self.offset}")
        elif words[:2] == ["iotdb", "sql"]:
            line = line.replace("iotdb sql", f"iotdb sql --port {55_560 + self.offset}")
        elif words[:3] == ["iotdb", "start", "3"]:
            line += f" --port-offset {self.offset}"
        line = line.replace("--port-offset 100", f"--port-offset {self.offset + 100}")
        return re.sub(r"^iotdb ", f"{ROOT}/sbin/iotdb ", line)

    def run(self, block: str) -> subprocess.CompletedProcess[str]:
        lines = [self.translate(line) for line in block.splitlines() if line]
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", "\n".join(lines)],
            cwd=self.directory, capture_output=True, text=True, timeout=BLOCK_S_MAX, check=False,
        )  # fmt: skip

    def close(self) -> None:
        """Kill the nodes that a failed test left running."""
        for file in self.directory.glob("*/node*/node.pid"):
            try:
                os.kill(int(file.read_text()), signal.SIGKILL)
            except (ProcessLookupError, ValueError):
                continue


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    instance = Shell(tmp_path, processes.free_offset())
    yield instance
    instance.close()


def test_operations_guide_commands_run_as_written(shell: Shell) -> None:
    blocks = BLOCK.findall((ROOT / "docs" / "operations.md").read_text())
    assert len(blocks) >= 10
    outputs: list[str] = []
    for block in blocks:
        run = shell.run(block)
        assert run.returncode == 0, f"{block}\n{run.stdout}\n{run.stderr}"
        outputs.append(run.stdout)
    everything = "\n".join(outputs)
    assert everything.count("has joined and received its data") == 1
    assert "node 4 (" in everything
    assert "is successfully removed" in everything
    assert "content matches the backup: yes" in everything
    assert " NO " not in everything  # digests
    assert not list(shell.directory.glob("*/node*/node.pid"))
