"""Commands on a processor that lacks the instructions of a library, simulated by another /proc/cpuinfo."""

import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from iotdb_cluster.common import processor

ROOT = Path(__file__).parents[2]
ATOM = "processor\t: 0\nflags\t\t: fpu sse2 sse4_2 aes\n"
RUN_COMMAND = """
import os, runpy, sys
from iotdb_cluster.common import processor
processor.CPU_DESCRIPTION = "cpuinfo"
os.uname = lambda real=os.uname(): os.uname_result((*real[:4], "x86_64"))
try:
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
finally:
    assert not {"pcodec", "duckdb"} & sys.modules.keys()
"""


@pytest.fixture
def description(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(processor, "CPU_DESCRIPTION", str(tmp_path / "cpuinfo"))
    monkeypatch.delenv(processor.SKIP_VARIABLE, raising=False)
    return tmp_path / "cpuinfo"


def run(directory: Path, command: str) -> subprocess.CompletedProcess[str]:
    arguments = [sys.executable, "-c", RUN_COMMAND, *command.split()]
    variables = os.environ | {"PYTHONPATH": str(ROOT)}
    return subprocess.run(arguments, cwd=directory, env=variables, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    "command",
    [
        "iotdb_cluster node -c missing",
        "iotdb_cluster start --nodes 2 2",
        "iotdb_cluster chunk-file missing",
        "iotdb_cluster.table_sql.execute.engine",
    ],
)
def test_a_command_that_would_crash_names_avx2_and_is_not_restarted(description: Path, command: str) -> None:
    description.write_text(ATOM)
    done = run(description.parent, command)
    (line,) = done.stderr.splitlines()
    assert re.search("lacks AVX2.*virtual machine", line)
    assert f"\nRestartPreventExitStatus={done.returncode}\n" in (ROOT / "deploy/iotdb.service").read_text()
    assert list(description.parent.iterdir()) == [description]


@pytest.mark.parametrize("command", ["sql --help", "nodetool --help", "node --help"])
def test_other_commands_still_run(description: Path, command: str) -> None:
    description.write_text(ATOM)
    assert run(description.parent, f"iotdb_cluster {command}").returncode == 0


@pytest.mark.parametrize(
    ("machine", "text", "refused"),
    [
        ("x86_64", ATOM, ["pcodec", "duckdb"]),
        ("x86_64", "flags : fpu sse2\n", ["pcodec", "duckdb", "numpy"]),
        ("x86_64", "vmx flags : ept\nflags : sse2 sse4_2 avx2\n", []),
        ("x86_64", "flags :\n", []),
        ("x86_64", "", []),
        ("x86_64", None, []),
        ("aarch64", "Features : fp asimd\n", []),
        ("aarch64", ATOM, []),
    ],
)
def test_only_evidence_about_an_x86_processor_stops_an_import(
    description: Path, monkeypatch: pytest.MonkeyPatch, machine: str, text: str | None, refused: list[str]
) -> None:
    def is_refused(module: str) -> bool:
        try:
            processor.ProcessorCheck().find_spec(module, None)
        except SystemExit:
            return True
        return False

    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(machine=machine))
    if text is not None:
        description.write_text(text)
    modules = ["pcodec", "duckdb", "numpy", "click"]
    assert list(filter(is_refused, modules)) == refused
    monkeypatch.setenv(processor.SKIP_VARIABLE, "1")
    assert not any(map(is_refused, modules))
