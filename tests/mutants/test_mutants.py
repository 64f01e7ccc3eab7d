"""Tests the mutation runner, and that every patch applies. `make mutants` runs the mutants themselves."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest

from tests.mutants import run as runner

ROOT = Path(__file__).parents[2]
PATCHES = sorted(Path(__file__).parent.glob("*.patch"))
PRODUCT = "def one():\n    return 1\n"


def test_every_patch_applies_and_its_suite_exists() -> None:
    offenders = []
    for path in PATCHES:
        mutant = runner.load_mutant(path)
        if not mutant.files or not all(name.startswith("iotdb_cluster/") for name in mutant.files):
            offenders.append(f"{path.name} must change the product and nothing else")
        if error := runner.git_apply(ROOT, mutant, "--check"):
            offenders.append(f"{path.name} does not apply: {error}")
        if mutant.ci_suite[: len(runner.PYTEST)] != runner.PYTEST:
            offenders.append(f"{path.name} needs a CI line with a pytest command")
        tests = [word.partition("::")[0] for word in (*mutant.suite, *mutant.ci_suite) if word.startswith("tests/")]
        offenders += [f"{path.name} names {name}, which does not exist" for name in tests if not (ROOT / name).exists()]
    assert not offenders, "\n".join(offenders)


def test_the_patches_are_discovered() -> None:
    assert len(PATCHES) >= 29


def test_a_patch_without_a_header_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "headless.patch"
    path.write_text("--- a/x\n+++ b/x\n")
    with pytest.raises(runner.InvalidPatchError):
        runner.load_mutant(path)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """Create a tree with one module and a suite that checks it."""
    tree = tmp_path / "tree"
    tree.mkdir()
    (tree / "product.py").write_text(PRODUCT)
    (tree / "suite.py").write_text(
        "try:\n    import product\nexcept SyntaxError:\n    raise SystemExit(2)\nassert product.one() == 1, 'not 1'\n"
    )
    return tree


def make_mutant(path: Path, statement: str) -> runner.Mutant:
    """Write and load a patch that replaces the body of the function in `PRODUCT`."""
    path.write_text(
        "Bug: a wrong result\nSuite: python suite.py\n\ndiff --git a/product.py b/product.py\n--- a/product.py\n"
        f"+++ b/product.py\n@@ -1,2 +1,2 @@\n def one():\n-    return 1\n+    {statement}\n"
    )
    return runner.load_mutant(path)


@pytest.mark.parametrize("jobs", [1, 3])
def test_a_mutant_is_found_only_if_its_bug_fails_the_suite(tree: Path, jobs: int) -> None:
    outcomes = {
        "return 2": "found",
        "return 1 + 0": "NOT FOUND",
        "raise SystemExit(3)": "exit 3",
        "return 1 +": "exit 2",
        "return renamed": "the patch uses an undefined name",
        "return one.renamed": "the patch uses an undefined name",
    }
    mutants = [make_mutant(tree.parent / f"{index}.patch", statement) for index, statement in enumerate(outcomes)]
    results = runner.run_mutants(tree, mutants, jobs)
    assert [results[mutant.name].outcome for mutant in mutants] == list(outcomes.values())
    assert results["0"].detail == "AssertionError: not 1"
    assert (tree / "product.py").read_text() == PRODUCT


def test_a_skipped_test_does_not_find_a_bug(tree: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", "true")
    (tree / "conftest.py").write_text((ROOT / "tests" / "support" / "required_tools.py").read_text())
    (tree / "suite.py").write_text("import pytest\ndef test_one(): pytest.skip('a tool is missing')\n")
    path = make_mutant(tree.parent / "bug.patch", "return 2").path
    path.write_text(path.read_text().replace("python suite.py", "python -m pytest suite.py"))
    assert runner.run_mutant(tree, runner.load_mutant(path)).outcome == "NOT FOUND"


def test_the_suite_for_ci_must_also_find_the_bug(tree: Path) -> None:
    path = make_mutant(tree.parent / "bug.patch", "return 2").path
    path.write_text(path.read_text().replace("suite.py\n", "suite.py\nCI: python -c 'import product'\n"))
    assert runner.run_mutant(tree, runner.load_mutant(path)).outcome == "NOT FOUND"


def test_a_failing_baseline_and_an_outdated_patch_are_reported(tree: Path) -> None:
    mutant = make_mutant(tree.parent / "bug.patch", "return 2")
    assert runner.check_baseline(tree, [mutant], jobs=1)
    (tree / "product.py").write_text("def one():\n    return 100\n")
    assert not runner.check_baseline(tree, [mutant], jobs=1)
    assert runner.run_mutant(tree, mutant).outcome == "the patch does not apply"


def test_merged_suites_select_the_tests_of_each_suite(tree: Path) -> None:
    (tree / "tests").mkdir()
    for name in "abc":
        (tree / f"tests/test_{name}.py").write_text("".join(f"def test_{letter}(): pass\n" for letter in "xyz"))
    arguments = [("tests/test_a.py", "-k", "test_x or test_y"), ("tests/test_b.py::test_z",), ("tests/test_c.py",)]
    unmerged = [("python", "suite.py"), (*runner.PYTEST, "tests", "--fork-nodes")]
    suites = [(*runner.PYTEST, *words) for words in arguments] + unmerged
    *others, merged = runner.merge_suites(suites, ("--collect-only",))
    assert others == unmerged
    _, output = runner.run_suite(tree, merged)
    selected = [file + test for file, test in re.findall(r"test_(.)\.py::test_(.)", output)]
    assert selected == ["ax", "ay", "bz", "cx", "cy", "cz"]


def test_the_failure_line_names_the_last_exception() -> None:
    output = "E   KeyError: 1\n\n    check()\nE   assert 1 == 2\nE    +  where 1 = one()\n1 failed in 0.1s\n"
    assert runner.failure_line(output) == "assert 1 == 2"


def test_processes_left_by_a_suite_are_killed(tmp_path: Path) -> None:
    """The mutation runner kills child processes that a suite leaves running.

    The child starts its own session, as the nodes of a cluster do.
    """
    program = (
        "import subprocess, sys; print(subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(60)'],"
        " start_new_session=True).pid); sys.exit(1)"
    )
    code, output = runner.run_suite(tmp_path, ("python", "-c", program))
    assert code == 1
    deadline = time.monotonic() + 30
    while _is_running(int(output)) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert not _is_running(int(output))


def _is_running(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state != "Z"
