"""Runs the mutation tests: each patch in this directory plants a bug that the suite named in it must find.

A patch has two header lines, `Bug: DESCRIPTION` and `Suite: python -m pytest TEST ...` (or another Python command),
followed by the output of `git diff -U1`. A suite must pass without the patch, and exit with code 1 with it. Suites run
in temporary copies of the working tree. The last line of output is a JSON summary.

`make ci` runs every suite without the patch. If one is too long for that, a third line `CI: python -m pytest TEST ...`
names a shorter one, and both must find the bug.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.mutants.trees import copy_working_tree, current_commit, failure_line, map_in_copies, python_in, tail

PATCH_DIRECTORY = Path(__file__).parent
SUITE_TIMEOUT_S = 600
BASELINE_TIMEOUT_S = 3_600
PYTEST = ("python", "-m", "pytest")
PYTEST_OPTIONS = ("-q", "-x", "--tb=short", "-p", "no:cacheprovider", f"--timeout={SUITE_TIMEOUT_S // 2}")
FOUND = "found"
# A patch that uses a name that no longer exists fails any suite. An unexpected None can be the planted bug's effect.
OUTDATED_NAME = re.compile(r"\b(NameError|AttributeError)(: |\(.)(?!'NoneType').*")

Command = tuple[str, ...]  # starts with `python`, which means this interpreter


class InvalidPatchError(Exception):
    """A patch has a malformed header or cannot be reverted."""


@dataclass(frozen=True)
class Mutant:
    """A planted bug and the suite that must find it."""

    name: str
    path: Path
    bug: str
    suite: Command
    ci_suite: Command  # what `make ci` runs; usually the same

    @property
    def suites(self) -> list[Command]:
        return list(dict.fromkeys((self.ci_suite, self.suite)))

    @property
    def files(self) -> list[str]:
        """The paths that the patch changes."""
        return re.findall(r"^\+\+\+ b/(\S+)$", self.path.read_text(), re.MULTILINE)


@dataclass(frozen=True)
class MutantResult:
    """The result of running a suite against its mutant."""

    outcome: str  # FOUND, or what went wrong
    detail: str  # the suite's failure, or the output that explains any other outcome
    seconds: float = 0.0


def load_mutant(path: Path) -> Mutant:
    """Parse the header of a patch. Raises InvalidPatchError."""
    bug, suite, third, *_ = [*path.read_text().splitlines(), "", "", ""]
    if not bug.startswith("Bug: ") or not suite.startswith("Suite: python "):
        raise InvalidPatchError(f"{path.name}: the first two lines must be 'Bug: ...' and 'Suite: python ...'")
    command = tuple(shlex.split(suite.removeprefix("Suite: ")))
    ci_command = tuple(shlex.split(third.removeprefix("CI: "))) if third.startswith("CI: ") else command
    return Mutant(path.stem, path, bug.removeprefix("Bug: "), command, ci_command)


def load_mutants() -> list[Mutant]:
    """Parse all patches. Raises InvalidPatchError."""
    return [load_mutant(path) for path in sorted(PATCH_DIRECTORY.glob("*.patch"))]


def git_apply(tree: Path, mutant: Mutant, *options: str) -> str:
    """Run `git apply` in a tree, and return its error message, or an empty string on success."""
    # Without a ceiling, git would resolve the paths against any repository that encloses the copy.
    environment = {**os.environ, "GIT_CEILING_DIRECTORIES": str(tree.resolve().parent)}
    command = ["git", "apply", *options, str(mutant.path)]
    process = subprocess.run(command, cwd=tree, env=environment, capture_output=True, text=True, check=False)
    return (process.stderr.strip() or f"git apply exited with {process.returncode}") if process.returncode else ""


def remove_bytecode(tree: Path, mutant: Mutant) -> None:
    """Remove the bytecode of the patched files: Python misses an edit that keeps a file's size and time in seconds."""
    for name in mutant.files:
        path = tree / name
        for bytecode in path.parent.glob(f"__pycache__/{path.stem}.*"):
            bytecode.unlink()


def run_suite(tree: Path, suite: Command, timeout_s: float = SUITE_TIMEOUT_S) -> tuple[int | None, str]:
    """Run a suite and kill its remaining processes. Return its exit code (None after a timeout) and its output."""
    if suite[: len(PYTEST)] == PYTEST:
        suite = (*PYTEST, *PYTEST_OPTIONS, *suite[len(PYTEST) :])
    environment = dict(os.environ)
    environment.pop("CI", None)  # a skipped test would fail, and seem to have found the bug
    with tempfile.TemporaryFile(mode="w+", errors="replace") as output:
        with python_in(tree, suite[1:], environment, output) as process:
            try:
                exit_code: int | None = process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                exit_code = None
        output.seek(0)
        return exit_code, output.read()


def merge_suites(suites: Iterable[Command], pytest_options: Command = ()) -> list[Command]:
    """Merge the suites of the form `pytest TEST ... [-k EXPRESSION]` into one command, and keep the others."""
    commands, paths, selections = [], set(), []
    for suite in dict.fromkeys(suites):
        tests, keywords = suite[len(PYTEST) :], []
        if tests[-2:-1] == ("-k",):
            tests, keywords = tests[:-2], [f"({tests[-1]})"]
        if suite[: len(PYTEST)] != PYTEST or not tests or any(test.startswith("-") for test in tests):
            commands.append(suite)
            continue
        for test in tests:
            path, *names = test.split("::")
            paths.add(path)
            # `-k` also matches the names of a test's file and directories.
            selections.append(" and ".join([*Path(path).parts, *names, *keywords]))
    if paths:
        commands.append((*PYTEST, *pytest_options, *sorted(paths), "-k", " or ".join(selections)))
    return commands


def check_baseline(tree: Path, mutants: Sequence[Mutant], jobs: int) -> bool:
    """Return whether the suites of all mutants pass without any patch."""
    # Only this run forks nodes. A single suite starts too few of them to make up for starting the fork servers.
    options = ("--fork-nodes", f"--numprocesses={jobs if jobs > 1 else 0}", "--dist=loadfile")
    for command in merge_suites((suite for mutant in mutants for suite in mutant.suites), options):
        exit_code, output = run_suite(tree, command, BASELINE_TIMEOUT_S)
        if exit_code != 0:
            print(f"{tail(output)}\nThe suites do not pass without a patch, so no mutant was run.")
            return False
    return True


def run_mutant(tree: Path, mutant: Mutant) -> MutantResult:
    """Apply a patch, run its suites and revert the patch."""
    started = time.monotonic()
    if error := git_apply(tree, mutant):
        return MutantResult("the patch does not apply", error)
    remove_bytecode(tree, mutant)
    for suite in mutant.suites:
        exit_code, output = run_suite(tree, suite)
        if exit_code != 1 or OUTDATED_NAME.search(output):
            break
    if error := git_apply(tree, mutant, "--reverse"):
        raise InvalidPatchError(f"{mutant.name} cannot be reverted: {error}")
    remove_bytecode(tree, mutant)
    seconds = time.monotonic() - started
    if exit_code != 1:
        outcome = {0: "NOT FOUND", None: "the suite timed out"}.get(exit_code, f"exit {exit_code}")
        return MutantResult(outcome, tail(output), seconds)
    if outdated := OUTDATED_NAME.search(output):
        return MutantResult("the patch uses an undefined name", outdated[0], seconds)
    return MutantResult(FOUND, failure_line(output), seconds)


def run_mutants(tree: Path, mutants: Sequence[Mutant], jobs: int) -> dict[str, MutantResult]:
    """Run mutants in parallel, with one copy of the tree per job. Print the results, and return them by name."""
    results = {}
    for mutant, result in map_in_copies(tree, run_mutant, mutants, jobs):
        results[mutant.name] = result
        print(f"{result.outcome}  {result.seconds:5.1f} s  {mutant.name}: {mutant.bug}")
        print(f"    {result.detail}", flush=True)
    return results


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="*", default=[], metavar="NAME", help="run only these mutants")
    parser.add_argument("--list", action="store_true", help="list the mutants and their suites, and exit")
    parser.add_argument("--jobs", type=int, default=1, help="the number of suites to run at once")
    parser.add_argument("--skip-baseline", action="store_true", help="assume that the suites pass without a patch")
    options = parser.parse_args()
    mutants = [mutant for mutant in load_mutants() if not options.only or mutant.name in options.only]
    if unknown := set(options.only) - {mutant.name for mutant in mutants}:
        parser.error(f"no such mutant: {', '.join(sorted(unknown))}")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if options.list:
        for mutant in mutants:
            print(f"{mutant.name}: {mutant.bug}\n    {shlex.join(mutant.suite)}")
        return 0
    print(f"{len(mutants)} planted bugs; each suite may take {SUITE_TIMEOUT_S} s", flush=True)
    started, commit = time.monotonic(), current_commit()
    with tempfile.TemporaryDirectory(prefix="mutants-") as directory:
        tree = Path(directory) / "tree"
        copy_working_tree(tree)
        baseline = "skipped"
        if not options.skip_baseline:
            baseline = "passed" if check_baseline(tree, mutants, options.jobs) else "failed"
        results = {} if baseline == "failed" else run_mutants(tree, mutants, options.jobs)
    missed = {name: result.outcome for name, result in sorted(results.items()) if result.outcome != FOUND}
    summary = {
        "target": "mutants",
        "ok": bool(results) and not missed,
        "baseline": baseline,
        "mutants": len(mutants),
        "found": len(results) - len(missed),
        "missed": missed,
        "seed": 0,
        "commit": commit,
        "slowest_seconds": round(max((result.seconds for result in results.values()), default=0), 1),
        "seconds": round(time.monotonic() - started, 1),
    }
    print(json.dumps(summary))
    return 0 if summary["ok"] else 1


if __name__ == "__main__":
    sys.exit(main())
