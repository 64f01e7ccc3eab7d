"""Interaction scripts recorded from etcd, the script runner, and the random comparison with etcd."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from tests.raft import datadriven, interaction, oracle

HERE = Path(__file__).parent
SCRIPTS = sorted((HERE / "scripts").glob("*.txt"))
UPSTREAM_TICKS = 3  # election timeout of upstream's own files


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_raft_script_produces_its_recorded_output(path: Path) -> None:
    script = interaction.parse_script(path.read_text())
    assert script.cases
    assert interaction.difference(script, interaction.run_script(script)) == ""


def test_raft_scripts_use_every_command_and_option() -> None:
    assert len(SCRIPTS) >= 60
    directives = [case.directive for path in SCRIPTS for case in interaction.parse_script(path.read_text()).cases]
    assert {directive.command for directive in directives} - {"juggle", "no-such-command"} == set(
        interaction.commands()
    )
    used = {(directive.command, key) for directive in directives for key, values in directive.arguments if values}
    options = [
        "voters",
        "learners",
        "index",
        "content",
        "inflight",
        "prevote",
        "checkquorum",
        "async-storage-writes",
        "read-only",
        "step-down-on-removal",
        "disable-conf-change-validation",
        "max-committed-size-per-ready",
    ]
    assert {("add-nodes", option) for option in options} <= used
    wanted = {
        ("deliver-msgs", "drop"),
        ("deliver-msgs", "type"),
        ("stabilize", "log-level"),
        ("propose-conf-change", "v1"),
    }
    assert wanted <= used
    transitions = {value for directive in directives for value in directive.values("transition")}
    assert {"auto", "implicit", "explicit"} <= transitions
    letters = {
        word[0]
        for directive in directives
        if directive.command == "propose-conf-change"
        for word in directive.input.split()
    }
    assert letters == set("vlru")


def test_only_one_raft_script_has_handwritten_output() -> None:
    by_hand = [path.stem for path in SCRIPTS if interaction.parse_script(path.read_text()).by_hand]
    assert by_hand == ["content_travels_in_a_snapshot"]


def test_rewriting_a_passing_script_leaves_it_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "copy.txt"
    original = SCRIPTS[0].read_text()
    path.write_text(original)
    assert interaction.main(["--rewrite", str(path)]) == 0
    assert path.read_text() == original


def test_script_runner_detects_and_rewrites_wrong_expected_output(tmp_path: Path) -> None:
    path = tmp_path / "wrong.txt"
    path.write_text(
        "# why\nadd-nodes 1 \\\n  voters=(1) index=2\n----\nINFO some words\nok\n\nraft-state\n----\n1: StateLeader\n"
    )
    assert interaction.main([str(path)]) == 1
    assert interaction.main(["--rewrite", str(path)]) == 0
    assert interaction.main([str(path)]) == 0
    rewritten = path.read_text()
    assert rewritten.startswith("# why\nadd-nodes 1 \\\n  voters=(1) index=2\n----\nok\n\n")
    assert rewritten.endswith("raft-state\n----\n1: StateFollower (Voter) Term:0 Lead:0\n")


def test_directive_parser_reads_arguments_and_rejects_bad_syntax() -> None:
    directive = datadriven.parse_directive("add-nodes 3 voters=(1, 2,3) learners=(4) prevote=true content= index=2")
    assert directive.command == "add-nodes"
    assert directive.ids == [3]
    assert directive.values("voters") == ["1", "2", "3"]
    assert directive.values("learners") == ["4"]
    assert directive.values("prevote") == ["true"]
    assert directive.values("content") == [""]
    assert datadriven.parse_directive("stabilize 1 2 log-level=none").ids == [1, 2]
    assert datadriven.parse_directive("x a=(b, c(d, e), f) g").arguments == [("a", ["b", "c(d, e)", "f"]), ("g", [])]
    for wrong in ("x a=(b", "x =b"):
        with pytest.raises(datadriven.ScriptSyntaxError):
            datadriven.parse_directive(wrong)


def test_script_parser_round_trips_files_and_rejects_bad_syntax() -> None:
    text = "# one\n\nx a\nfirst\n\nsecond\n----\n----\nsome\n\ntext\n----\n----\n\ny\n----\nplain\n\n# the end\n"
    script = datadriven.parse_script(text)
    assert [case.directive.command for case in script.cases] == ["x", "y"]
    assert script.cases[0].input == "first\n\nsecond"
    assert [case.expected for case in script.cases] == ["some\n\ntext", "plain"]
    assert datadriven.render_script(script, ["some\n\ntext", "plain"]) == text
    assert datadriven.render_script(script, ["flat", "a\n\nb"]).endswith(
        "y\n----\n----\na\n\nb\n----\n----\n\n# the end\n"
    )
    for wrong in ("x\n", "x\n----\n----\nopen\n", "x\n----\n----\na\n----\n----\nb\n"):
        with pytest.raises(datadriven.ScriptSyntaxError):
            datadriven.parse_script(wrong)


def test_script_listing_ignores_hidden_files_and_editor_backups(tmp_path: Path) -> None:
    for name in ("b.txt", "a.txt", ".c.txt", "#d.txt#", "e.txt~", "#f.txt"):
        (tmp_path / name).write_text("")
    assert [path.name for path in datadriven.script_paths(tmp_path)] == ["a.txt", "b.txt"]


# --- etcd -------------------------------------------------------------------------------------------------------------
@pytest.mark.slow
def test_random_directives_give_the_same_output_as_etcd(harness: Path) -> None:
    """Random test directives give the same output in this Raft core as in etcd's.

    This compares 20,000 directives; `make raft-oracle` runs any number.
    """
    figures = oracle.compare(harness, seed=20, total=20_000, steps=60)
    assert figures.differences == 0
    assert figures.directives >= 20_000
    assert figures.missing(timeouts=True) == []
    assert min(figures.elections, figures.changes, figures.snapshots) > 10


@pytest.mark.slow
def test_recorded_script_output_matches_etcd(harness: Path, tmp_path: Path) -> None:
    copies = []
    for path in SCRIPTS:
        copies.append(tmp_path / path.name)
        copies[-1].write_text(path.read_text())
    assert oracle.record(harness, copies) == len(SCRIPTS) - 1
    assert [copy.name for copy, path in zip(copies, SCRIPTS, strict=True) if copy.read_text() != path.read_text()] == []


@pytest.mark.slow
@pytest.mark.usefixtures("harness")
def test_raft_core_passes_the_interaction_scripts_of_etcd() -> None:
    """This Raft core passes the interaction test scripts in etcd's Go module."""
    paths = sorted((oracle.module_directory() / "testdata").glob("*.txt"))
    assert len(paths) == 28
    for path in paths:
        script = interaction.parse_script(path.read_text())
        assert interaction.difference(script, interaction.run_script(script, UPSTREAM_TICKS)) == "", path.name


@pytest.mark.slow
def test_oracle_command_prints_its_plan_and_a_json_summary(harness: Path) -> None:
    command = [sys.executable, "-m", "tests.raft.oracle", "--n", "300", "--seed", "5", "--oracle", str(harness.parent)]
    done = subprocess.run(command, cwd=HERE.parents[1], capture_output=True, text=True, check=True)
    lines = done.stdout.splitlines()
    assert lines[0].startswith("300 random directives of seed 5")
    assert "at most 60 s" in lines[0]
    figures = json.loads(lines[-1])
    assert figures["target"] == "raft-oracle"
    assert figures["ok"] is True
    assert figures["directives"] >= 300
    assert {"seed", "commit", "seconds", "differences"} <= set(figures)


def test_oracle_command_fails_with_a_reason_if_go_is_missing(tmp_path: Path) -> None:
    environment = {**os.environ, "PATH": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-m", "tests.raft.oracle"],
        cwd=HERE.parents[1],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    figures = json.loads(done.stdout.splitlines()[-1])
    assert done.returncode != 0
    assert figures["ok"] is False
    assert "Go is not installed" in figures["skipped"]


def test_random_scripts_are_deterministic_for_a_seed() -> None:
    a, b = ([list(oracle.random_script(Random(seed), 60, True)) for seed in range(20)] for _ in range(2))
    assert a == b
    plain = [
        line for script in (list(oracle.random_script(Random(seed), 60)) for seed in range(20)) for line, _ in script
    ]
    assert {line for line in plain if line.startswith("reset")} == {"reset"}  # any harness accepts this form
    assert not any(line.startswith(("tick-election", "set-randomized")) for line in plain)
