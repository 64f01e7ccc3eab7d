"""Runs the test files that have no current record, in an instrumented copy of the working tree."""

import os
import tomllib
import uuid
from collections.abc import Sequence
from pathlib import Path

import msgspec
import pytest

from tests.mutants.trees import ROOT, python_in
from tests.mutations import recording_plugin
from tests.mutations.bytecode import instrument
from tests.mutations.functions import digest_of
from tests.mutations.reach import TIER_WORKERS, ReachStore
from tests.mutations.workspace import temporary_tree

PYTEST_OPTIONS = ("--dist=loadfile", "--no-loadscope-reorder", "--fork-nodes")  # as in the Makefile
HELPER_SUFFIXES = (".py", ".toml", ".txt")


def list_test_files(tree: Path) -> list[str]:
    return sorted(str(path.relative_to(tree)) for path in tree.glob("tests/**/test_*.py"))


def versions_of(tree: Path, files: Sequence[str]) -> dict[str, str]:
    """Return a digest of each test file, the helpers in its directory, and its entry in `tiers.toml`."""
    samples = tomllib.loads((tree / "tests" / "tiers.toml").read_text())
    helpers = {directory: _helpers_digest(tree / directory) for directory in {Path(file).parent for file in files}}
    versions = {}
    for path in map(Path, files):
        sample = samples.get(str(path.parent.relative_to("tests")), {}).get(path.stem)
        versions[str(path)] = digest_of((tree / path).read_text(), helpers[path.parent], sample)
    return versions


def _helpers_digest(directory: Path) -> str:
    parts = []
    for path in sorted(directory.iterdir()):
        if path.suffix in HELPER_SUFFIXES and not path.name.startswith("test_"):
            parts.append(path.read_bytes())
        elif (path / "__init__.py").exists() and not any(path.rglob("test_*.py")):
            parts.append(_helpers_digest(path))
    return digest_of(parts)


def _outdated(store: ReachStore, tier: str, versions: dict[str, str]) -> dict[str, str]:
    return {
        file: version
        for file, version in versions.items()
        if (stored := store.load(tier, file)) is None or stored.version != version
    }


def record(store: ReachStore, sources: Sequence[str], files: Sequence[str], workers: int | None) -> list[str]:
    """Bring the records of the test files up to date. Return the files for which that failed."""
    versions = versions_of(ROOT, files)
    if not any(_outdated(store, tier, versions) for tier in TIER_WORKERS):
        return []
    with temporary_tree() as tree:
        layout = instrument(tree, sources)
        for tier, usual_workers in TIER_WORKERS.items():
            if not (outdated := _outdated(store, tier, versions)):
                continue
            plan = recording_plugin.RecordingPlan(
                store=str(store.directory),
                tier=tier,
                stamp=digest_of(uuid.uuid4()),
                layout=store.save_layout(layout),
                blocks=sum(marks.blocks for marks in layout.values()),
                versions=outdated,
            )
            _run_tier(tree, plan, min(workers or usual_workers, len(outdated)))
    return sorted({file for tier in TIER_WORKERS for file in _outdated(store, tier, versions)})


def _run_tier(tree: Path, plan: recording_plugin.RecordingPlan, workers: int) -> None:
    print(f"Recording {len(plan.versions)} test files in the tier {plan.tier}", flush=True)
    plan_path = tree.with_name("plan.json")
    plan_path.write_bytes(msgspec.json.encode(plan))
    arguments = ["-m", "pytest", "-p", recording_plugin.__name__, *PYTEST_OPTIONS, "--continue-on-collection-errors"]
    arguments += [f"--tier={plan.tier}", f"--numprocesses={workers if workers > 1 else 0}"]
    if list(plan.versions) != list_test_files(tree):
        arguments += plan.versions
    with python_in(tree, arguments, {**os.environ, recording_plugin.PLAN_VARIABLE: str(plan_path)}, None) as process:
        exit_code = process.wait()
    if exit_code not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED):
        raise SystemExit(f"pytest exited with code {exit_code}. Repeat the command to record the remaining files.")
