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


@pytest.mark.slow(seconds=6)
@pytest.mark.parametrize("name", [*SCRIPTS, *(f"iotdb {command}" for command in COMMANDS)])
def test_help_ends_with_0_and_names_the_command(name: str) -> None:
    script, *command = name.split()
    texts = set()
    for word in ("-h", "--help"):
        made = run_iotdb(*command, word) if command else run(script, word)
        assert (made.returncode, made.stderr) == (0, ""), made.stdout
        texts.add(made.stdout)
    (text,) = texts
    assert name in text.partition("\n")[0]
    assert "python -m" not in text


@pytest.mark.slow(seconds=4)
def test_a_usage_error_ends_with_1_and_names_the_command() -> None:
    for name, *words in (("start-cluster.sh", "--nonsense"), ("stop-node.sh", "a", "b"), ("iotdb", "start", "x")):
        made = run(name, *words)
        assert (made.returncode, made.stdout) == (1, "")
        assert name in made.stderr
        assert "python -m" not in made.stderr
    for words in ((), ("nonsense",)):
        made = run("iotdb", *words)
        assert (made.returncode, made.stdout) == (1, "")
        assert "Usage: " in made.stderr


@pytest.mark.parametrize("words", [["iotdb"], ["iotdb", "nodetool"], ["start-node.sh"], ["add-node.sh"]], ids=" ".join)
def test_every_command_tells_the_version_of_the_program(words: list[str]) -> None:
    assert run(*words, "--version").stdout == f"iotdb-cluster {iotdb_cluster.__version__}\n"


@pytest.mark.slow(seconds=6)
def test_nothing_of_the_current_directory_is_run(tmp_path: Path) -> None:
    (tmp_path / "iotdb_cluster").mkdir()
    for name in ("numpy.py", "click.py", "iotdb_cluster/__init__.py"):
        (tmp_path / name).write_text("raise SystemExit('of the current directory')\n")
    for path in ("", ":", str(tmp_path)):
        for words in (["start-node.sh", "-nonsense"], ["start-cli.sh", "-nonsense"], ["iotdb", "raft-log", "nowhere"]):
            made = run(*words, cwd=tmp_path, PYTHONPATH=path)
            assert made.returncode == 1
            assert "of the current directory" not in made.stdout + made.stderr


@pytest.mark.slow(seconds=3)
def test_commands_and_options_are_completed() -> None:
    def completed(text: str) -> set[str]:
        made = run("iotdb", _IOTDB_COMPLETE="bash_complete", COMP_WORDS=text, COMP_CWORD=str(len(text.split()) - 1))
        return {line.partition(",")[2] for line in made.stdout.splitlines()}

    assert completed("iotdb st") == {"start", "stop"}
    assert "--nodes" in completed("iotdb start --n")
    assert completed("iotdb node -seed") == {"-seed_nodes"}
    assert completed("iotdb nodetool stat") == {"status"}
    assert re.search(r"_IOTDB_COMPLETE=bash_complete", run("iotdb", "completion", "bash").stdout)
