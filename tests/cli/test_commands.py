"""Tests help, usage errors, versions, completion and import isolation of `iotdb` and the scripts in `sbin/`."""

import os
import re
import subprocess
from pathlib import Path

import pytest

import iotdb_cluster
from tests.support.commands import run_iotdb

ROOT = Path(__file__).parents[2]
SBIN = ROOT / "sbin"
SCRIPTS = sorted(path.name for path in SBIN.glob("*.sh") if path.name != "env.sh")
COMMANDS = (
    "demo",
    "sql",
    "start",
    "stop",
    "cli",
    "import",
    "nodetool",
    "node",
    "add",
    "remove",
    "raft-log",
    "chunk-file",
)


def run(name: str, *words: str, cwd: Path = ROOT, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(SBIN / name), *words],
        cwd=cwd, env={**os.environ, **variables}, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("name", [*SCRIPTS, *(f"iotdb {command}" for command in COMMANDS)])
def test_help_exits_with_0_and_names_the_command(name: str) -> None:
    script, *command = name.split()
    outputs = set()
    for word in ("-h", "--help"):
        process = run_iotdb(*command, word) if command else run(script, word)
        assert (process.returncode, process.stderr) == (0, ""), process.stdout
        outputs.add(process.stdout)
    (text,) = outputs
    assert name in text.partition("\n")[0]
    assert "python -m" not in text


@pytest.mark.slow
def test_usage_error_exits_with_1_and_names_the_command() -> None:
    for name, *words in (("start-cluster.sh", "--nonsense"), ("stop-node.sh", "a", "b"), ("iotdb", "start", "x")):
        process = run(name, *words)
        assert (process.returncode, process.stdout) == (1, "")
        assert name in process.stderr
        assert "python -m" not in process.stderr
    for words in ((), ("nonsense",)):
        process = run("iotdb", *words)
        assert (process.returncode, process.stdout) == (1, "")
        assert "Usage: " in process.stderr


@pytest.mark.parametrize("words", [["iotdb"], ["iotdb", "nodetool"], ["start-node.sh"], ["add-node.sh"]], ids=" ".join)
def test_version_option_prints_package_version(words: list[str]) -> None:
    assert run(*words, "--version").stdout == f"iotdb-cluster {iotdb_cluster.__version__}\n"


@pytest.mark.slow
def test_commands_do_not_import_modules_from_current_directory(tmp_path: Path) -> None:
    (tmp_path / "iotdb_cluster").mkdir()
    for name in ("numpy.py", "click.py", "iotdb_cluster/__init__.py"):
        (tmp_path / name).write_text("raise SystemExit('of the current directory')\n")
    for path in ("", ":", str(tmp_path)):
        for words in (["start-node.sh", "-nonsense"], ["start-cli.sh", "-nonsense"], ["iotdb", "raft-log", "nowhere"]):
            process = run(*words, cwd=tmp_path, PYTHONPATH=path)
            assert process.returncode == 1
            assert "of the current directory" not in process.stdout + process.stderr


@pytest.mark.slow
def test_bash_completion_suggests_commands_and_options() -> None:
    def completed(text: str) -> set[str]:
        process = run("iotdb", _IOTDB_COMPLETE="bash_complete", COMP_WORDS=text, COMP_CWORD=str(len(text.split()) - 1))
        return {line.partition(",")[2] for line in process.stdout.splitlines()}

    assert completed("iotdb st") == {"start", "stop"}
    assert "--nodes" in completed("iotdb start --n")
    assert completed("iotdb node -seed") == {"-seed_nodes"}
    assert completed("iotdb nodetool stat") == {"status"}
    assert re.search(r"_IOTDB_COMPLETE=bash_complete", run("iotdb", "completion", "bash").stdout)


@pytest.mark.parametrize(("name", "is_of_nodetool"), [("status", True), ("ring", True), ("rings", False)])
def test_a_command_of_nodetool_is_suggested_if_it_is_given_alone(name: str, is_of_nodetool: bool) -> None:
    process = run_iotdb(name)
    assert process.returncode == 1
    assert (f"Use `iotdb nodetool {name}`" in process.stderr) == is_of_nodetool
