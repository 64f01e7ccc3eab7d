"""Runs the program on a tiny project."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.mutants.trees import ROOT
from tests.mutations import trial
from tests.mutations.reach import RecordedTest
from tests.mutations.results import Outcome
from tests.mutations.sample import mutations_of

pytestmark = pytest.mark.slow

SOURCE_FILE = "iotdb_cluster/data/flags.py"
SOURCE = """
def in_child(is_rare):
    while is_rare:
        return False
    return True

def unchecked():
    return True
"""
CONFTEST = """
import subprocess, sys, pytest

@pytest.fixture(scope="module")
def output_of_killed_child():
    code = "import os, iotdb_cluster.data.flags as f; print(f.in_child(0), flush=True); os.kill(os.getpid(), 9)"
    return subprocess.run([sys.executable, "-c", code], capture_output=True).stdout

def pytest_addoption(parser):
    parser.addoption("--tier")
    parser.addoption("--fork-nodes", action="store_true")

def pytest_collection_modifyitems(config, items):
    if config.getoption("tier") == "ci":
        items.clear()
"""
TESTS = """
import os, pathlib
from iotdb_cluster.data import flags

def test_first_user(output_of_killed_child): pass
def test_second_user(output_of_killed_child): assert b"True" in output_of_killed_child
def test_broken(): assert flags.unchecked() is None
def test_source():
    flags.unchecked()
    assert pathlib.Path(flags.__file__).read_text().count("True") == 2
def test_passes_only_while_recorded():
    flags.unchecked()
    assert "IOTDB_MUTATIONS_TRIAL" not in os.environ
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Create a repository with one module, its tests, and a copy of the program."""
    project = tmp_path / "project"
    for package in ("tests/mutants", "tests/mutations"):
        shutil.copytree(ROOT / package, project / package, ignore=shutil.ignore_patterns("test_*", "*.patch"))
    files = dict.fromkeys(("iotdb_cluster/__init__.py", "tests/__init__.py", "tests/tiers.toml"), "")
    files |= {SOURCE_FILE: SOURCE, "tests/conftest.py": CONFTEST, "tests/test_flags.py": TESTS}
    files |= {".gitignore": "build\n__pycache__\n", "pytest.ini": "[pytest]\ntestpaths = tests\n"}
    for name, text in files.items():
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text(text)
    subprocess.run(["git", "init", "--quiet"], cwd=project, check=True)
    return project


def test_verdicts_are_confirmed_kept_and_extended_by_new_tests(project: Path) -> None:
    ids = [mutation.id for mutation in mutations_of(SOURCE_FILE, SOURCE) if mutation.change.kind == "boolean"]

    def statuses(*options: str) -> list[str]:
        command = [sys.executable, "-m", "tests.mutations", "--only", *ids, *options]
        output = subprocess.run(command, cwd=project, stdout=subprocess.PIPE, text=True, check=False).stdout
        summary = json.loads(output.splitlines()[-1])
        assert summary["failed_tests"] == ["tests/test_flags.py::test_broken"]
        return [summary["missed"].get(name, {"status": "found"})["status"] for name in ids]

    assert statuses("--seconds=0") == ["not_reached", "survived_budget", "survived_budget"]
    assert statuses() == ["not_reached", "found", "survived"]
    (project / "tests/test_new.py").write_text("import iotdb_cluster.data.flags as f\ndef test(): assert f.unchecked()")
    assert statuses() == ["not_reached", "found", "found"]
    assert statuses("--seconds=0", "--without=tests/test_new.py") == ["not_reached", "found", "survived"]

    # After an edit, each block of the function gets all its tests. The other function keeps its result.
    (project / SOURCE_FILE).write_text(SOURCE.replace("while", "if"))
    assert statuses("--seconds=0") == ["survived_budget", "survived_budget", "found"]


@pytest.mark.parametrize(("limit", "detail"), [("HANG_BASE_S", "it hangs"), ("RESIDENT_BYTES_MAX", "it uses more")])
def test_a_test_fails_at_a_limit(project: Path, monkeypatch: pytest.MonkeyPatch, limit: str, detail: str) -> None:
    monkeypatch.setattr(trial, limit, 0)
    (project / "tests/test_long.py").write_text("import time\ndef test(): time.sleep(60)\n")
    [attempt] = trial.run_batches(project, [[RecordedTest("tests/test_long.py::test", "", Outcome.PASSED, 0, 0, "0")]])
    assert attempt.outcome is Outcome.FAILED
    assert attempt.detail.startswith(detail)
