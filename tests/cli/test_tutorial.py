"""Runs the shell commands of each tutorial in order, and compares their output with the page."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster
from tests.support import processes

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
STEP = re.compile(r"^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", re.MULTILINE | re.DOTALL)
DEFAULT_PORT = re.compile(r"\b(?:900\d|4001\d|5556\d|18080|5432)\b")
STEP_S_MAX = 90
# Replaces the installed command. An unlisted subcommand fails, so that none reaches a default port.
IOTDB = """
iotdb() {
    case $1 in
        start) set -- "$@" --port-offset "$OFFSET" ;;
        sql | import) set -- "$@" --port $((55560 + OFFSET)) ;;
        nodetool) set -- nodetool -p $((31999 + OFFSET)) "${@:2}" ;;
        add | stop) ;;
        *) echo "the test has no ports for iotdb $1" >&2; return 1 ;;
    esac
    "$PYTHON" -P -m iotdb_cluster "$@"
}
python() { "$PYTHON" "$@"; }
"""


def shift_ports(text: str, offset: int) -> str:
    return DEFAULT_PORT.sub(lambda port: str(int(port[0]) + offset), text)


def output_pattern(shown: str, offset: int) -> str:
    """Return a pattern for the lines that the page shows, in order. `...` matches any text."""
    shown = shift_ports(shown, offset)
    lines = [".*".join(re.escape(part.strip()) for part in line.split("...")) for line in shown.splitlines()]
    return "(?s:.*)".join(lines)


@pytest.mark.parametrize(("name", "steps_min"), [("tutorial.md", 8), ("tree-tutorial.md", 4)])
def test_the_tutorial_runs_as_written(tmp_path: Path, name: str, steps_min: int) -> None:
    page = (ROOT / "docs" / name).read_text()
    steps = STEP.findall(page)
    assert len(steps) >= steps_min
    assert sum(bool(shown) for _, shown in steps) == page.count("```text")
    offset = processes.free_offset()
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHON": sys.executable, "OFFSET": str(offset)}
    try:
        for number, (commands, shown) in enumerate(steps):
            log = tmp_path / f"step{number}.log"
            with log.open("w") as file:  # not a pipe, which a background job would keep open
                process = subprocess.run(
                    ["bash", "-euc", IOTDB + shift_ports(commands, offset)],
                    cwd=tmp_path, env=environment, stdout=file, stderr=file, timeout=STEP_S_MAX, check=False,
                )  # fmt: skip
            output = log.read_text()
            assert process.returncode == 0, commands + output
            assert re.search(output_pattern(shown, offset), output), commands + output
    finally:
        for cluster_file in tmp_path.glob("*/cluster.json"):
            cluster = LoopbackCluster(cluster_file.parent)
            cluster.stop(cluster.members, quietly=True)
