"""The manual's tables match the recorded results, and only complete, correct runs at full size are recorded."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from bench.figures import __main__ as commands
from bench.figures import tables
from bench.figures.pages import BLOCK, BLOCKS, HEADLINES_BLOCK, PAGES, format_cell, generated_pages
from bench.figures.results import PARTS, RESULTS_FILE, Measurement, read_results, require_publishable, write_results
from bench.harness.processes import ROOT
from iotdb_cluster import __version__

ORIGIN = {"release": __version__, "commit": "abc123", "machine": "an abacus", "arguments": [], "ok": True, "missed": []}
HOLD_RUN = {"target": "bench-hold", **ORIGIN, "cpu_ms": {"daily means": [30_049, 20_000], "last day": [3, 4]}}
METERS_RUN = {"target": "bench-stream", **ORIGIN, "parts": {"meters": dict.fromkeys(tables.METER_STEPS, 7)}}


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Let the commands work on a copy of the pages, without any results."""
    (tmp_path / "docs").mkdir()
    for page in PAGES:
        (tmp_path / page).write_bytes((ROOT / page).read_bytes())
    write_results({}, tmp_path / "results.json")
    monkeypatch.setattr(commands, "ROOT", tmp_path)
    monkeypatch.setattr(commands, "RESULTS_FILE", tmp_path / "results.json")
    return tmp_path


def invoke(*arguments: str) -> Result:
    return CliRunner().invoke(commands.main, arguments, catch_exceptions=False)


def record(root: Path, run: dict[str, Any]) -> Result:
    (root / "output.txt").write_text(f"a table\n{json.dumps(run)}\nmake: *** Error 1\n")
    return invoke("record", str(root / "output.txt"))


def test_generated_tables_are_current() -> None:
    pages = generated_pages(read_results(RESULTS_FILE), ROOT)
    outdated = [str(path) for path, text in pages.items() if path.read_text() != text]
    assert not outdated, f"run python -m bench.figures pages: {outdated}"


def test_every_part_is_shown_and_can_be_recorded() -> None:
    shown = [block[2] for page in PAGES for block in BLOCK.finditer((ROOT / page).read_text())]
    assert sorted(shown) == sorted([HEADLINES_BLOCK, *BLOCKS])
    assert {part for part, _ in BLOCKS.values()} == PARTS.keys()
    for part in PARTS.values():
        require_publishable(ORIGIN | {"arguments": part.command.split()[1:]})


def test_a_missed_target_is_recorded_and_replaces_only_its_part(root: Path) -> None:
    assert record(root, METERS_RUN | {"release": "0.1"}).exit_code == 0
    assert record(root, HOLD_RUN | {"commit": "earlier"}).exit_code == 0
    assert record(root, HOLD_RUN | {"ok": False, "missed": ["daily means"]}).exit_code == 0

    page = (root / "docs/performance.md").read_text()
    assert "| 30,000 | `lead` and an overlap join in DuckDB | 20,000 | 1.5 |" in page
    for release, part in ("0.1", "meters"), (__version__, "hold"):
        assert f"release {release} (commit abc123), with an abacus. The command is `make figures PARTS={part}`" in page
    assert "Not measured yet. The command is `make figures PARTS=views`" in page


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"ok": False, "problems": ["a row is lost"], "missed": ["lag"]}, "a row is lost"),
        ({"ok": False}, "the run failed"),
        ({"arguments": ["--parts", "meters", "--days=2"]}, "without --days"),
        ({"arguments": ["--checkout", "old"]}, "without --checkout"),
        ({"seed": 2}, "with seed 1"),
        ({"parts": {"meters": {"utc_days": 1}}}, "lacks 'local_days'"),
        ({"target": "bench-links"}, "publishes no part"),
    ],
)
def test_a_refused_run_changes_nothing(root: Path, change: dict[str, Any], reason: str) -> None:
    record(root, METERS_RUN)
    before = {name: (root / name).read_text() for name in ("results.json", *PAGES)}
    outcome = record(root, METERS_RUN | {"commit": "later"} | change)
    assert outcome.exit_code == 1
    assert reason in outcome.output
    assert {name: (root / name).read_text() for name in before} == before


def test_measuring_keeps_each_output_and_continues_after_a_crash(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "has_uncommitted_code", lambda: False)
    for name, output in ("meters", "half a table"), ("hold", json.dumps(HOLD_RUN)):
        (root / f"{name}.py").write_text(f"print({output!r})\nraise SystemExit(1)")
        monkeypatch.setitem(PARTS, name, PARTS[name]._replace(command=name))

    outcome = invoke("measure", "meters", "hold")
    assert outcome.exit_code == 1
    assert outcome.output.endswith("not recorded: meters\n")
    assert list(read_results(root / "results.json")) == ["hold"]
    outputs = [path.read_text().strip() for path in sorted((root / "build/figures").iterdir())]
    assert outputs == [json.dumps(HOLD_RUN), "half a table"]


def test_release_check_names_missing_parts_and_those_of_another_release(root: Path) -> None:
    results = {name: Measurement(__version__, "abc123", "an abacus", "", {}) for name in PARTS}
    write_results(results, root / "results.json")
    assert invoke("check").exit_code == 0

    del results["views"]
    results["hold"].release = "0.1"
    write_results(results, root / "results.json")
    outcome = invoke("check")
    assert outcome.exit_code == 1
    assert f"not measured on {__version__}: views hold;" in outcome.output


def test_estimates_scale_with_the_measured_size() -> None:
    steps = {name: {"cpu_s": 36} for name in tables.OPERATIONS}
    figures = {"load": {"points": 4e9, "bytes_per_point": 0.5}, "operations": {"steps": steps}}
    assert tables.operations_per_tb(figures)[1] == ("First backup", 5, 500)


def test_numbers_are_rounded_to_their_significant_digits() -> None:
    numbers = 0, 0.00393, 0.5, 1, 9.94, 9.96, 47.4, 486.2, 18_249
    assert list(map(format_cell, numbers)) == ["0", "0.0039", "0.50", "1.0", "9.9", "10", "47", "486", "18,200"]
