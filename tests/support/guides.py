"""Runs the commands of a manual page as they are written, with separate ports and data."""

import os
import re
import signal
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
BLOCK = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
PORT = re.compile(r"(?<![\d.])(9009|31999|32099)(?!\d)")
TOOL_PORT = 31_999
BLOCK_S_MAX = 300


class GuideShell:
    """Runs commands of a manual page in an empty directory; every port is `offset` from the default."""

    def __init__(self, directory: Path, offset: int) -> None:
        self.directory = directory
        self.offset = offset
        self.has_cluster = False  # a restart keeps the ports of the first start

    def translate(self, line: str) -> str:
        """Rewrite a documented command to use this checkout and the test's ports."""
        line = PORT.sub(lambda match: str(int(match[1]) + self.offset), line)
        words = line.split()
        if words[:2] == ["iotdb", "nodetool"] and "-p" not in words:
            line = line.replace("iotdb nodetool", f"iotdb nodetool -p {TOOL_PORT + self.offset}")
        elif words[:2] == ["iotdb", "sql"]:
            line = line.replace("iotdb sql", f"iotdb sql --port {55_560 + self.offset}")
        elif words[:2] == ["iotdb", "start"] and "--port-offset" not in words and not self.has_cluster:
            self.has_cluster = True
            line += f" --port-offset {self.offset}"
        line = line.replace("--port-offset 100", f"--port-offset {self.offset + 100}")
        return re.sub(r"^iotdb ", f"{ROOT}/sbin/iotdb ", line)

    def run(self, block: str) -> subprocess.CompletedProcess[str]:
        lines = [self.translate(line) for line in block.splitlines() if line]
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", "\n".join(lines)],
            cwd=self.directory, capture_output=True, text=True, timeout=BLOCK_S_MAX, check=False,
        )  # fmt: skip

    def run_page(self, name: str) -> dict[str, str]:
        """Run the `sh` blocks of a page in order, and return their output by section. Each must succeed."""
        outputs: dict[str, str] = {}
        for section in (ROOT / "docs" / name).read_text().split("\n## "):
            heading = section.partition("\n")[0]
            for block in BLOCK.findall(section):
                run = self.run(block)
                assert run.returncode == 0, f"{block}\n{run.stdout}\n{run.stderr}"
                outputs[heading] = outputs.get(heading, "") + run.stdout
        assert not list(self.directory.glob("*/node*/node.pid"))
        return outputs

    def close(self) -> None:
        """Kill the nodes that a failed test left running."""
        for file in self.directory.glob("*/node*/node.pid"):
            try:
                os.kill(int(file.read_text()), signal.SIGKILL)
            except ProcessLookupError, ValueError:
                continue
