"""Runs random directives through etcd's Raft harness and through this Raft core, and compares the output.

    python -m tests.raft.oracle [--n 20000] [--seed 1] [--jobs 1] [--oracle DIRECTORY] [--record [SCRIPT ...]]

`--oracle` names a directory with the harness, built (`raft-oracle` or `oracle`) or as Go sources; by default the
sources in `oracle_go` are built in a temporary directory, for which Go and its module proxy are needed.
`--record` writes the expected text of the scripts from the harness instead of running random directives.
"""

from __future__ import annotations

import argparse
import difflib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from unittest.mock import patch

from iotdb_cluster.raft import election, leader
from tests.raft.interaction import (
    SCRIPTS,
    Environment,
    commands,
    parse_directive,
    parse_script,
    render_script,
    script_paths,
    without_log_lines,
)
from tests.raft.random_script import random_script, reset

SOURCES = Path(__file__).parent / "oracle_go"
BUILD_SECONDS_MAX = 600
HARNESS_SECONDS_MAX = 120  # for one chunk
STEPS = 60  # directives of one script
CHUNK = 20_000  # directives in memory at once
COVERED_FROM = 20_000  # a run of this many directives must use every command
DIRECTIVES_PER_SECOND_MIN = 300  # a slower run is aborted; a tenth of the rate on an idle CPU
SHOWN_MAX = 3
# etcd panics if a second follower forwards a leadership transfer. This core forwards it like a proposal.
FORWARDED_TWICE = re.compile(r"MsgTransferLeader Term:[1-9]")


class OracleUnavailable(Exception):
    """etcd's harness is not available on this machine."""


# --- the harness ------------------------------------------------------------------------------------------------------
def find_oracle(directory: Path | None, scratch: Path) -> Path:
    """Return the path of etcd's harness, building it in `scratch` if needed. Raise OracleUnavailable on failure."""
    source = directory if directory is not None else SOURCES
    for name in ("raft-oracle", "oracle"):
        if (source / name).is_file():
            return source / name
    if shutil.which("go") is None:
        raise OracleUnavailable("Go is not installed, so etcd's harness cannot be built")
    for path in source.iterdir():
        if path.suffix in (".go", ".mod", ".sum"):
            (scratch / path.name).write_bytes(path.read_bytes())
    process = subprocess.run(
        # Without inlining, debug information and cgo, a first build takes about half as long.
        ["go", "build", "-gcflags=all=-l -dwarf=false", "-ldflags=-s -w", "-o", "oracle", "."],
        cwd=scratch,
        env={**os.environ, "CGO_ENABLED": "0", "GOGC": "400"},
        capture_output=True,
        text=True,
        timeout=BUILD_SECONDS_MAX,
    )
    if process.returncode:
        raise OracleUnavailable(f"etcd's harness cannot be built: {process.stderr.strip()[-500:]}")
    return scratch / "oracle"


def module_directory() -> Path:
    """Return the directory of etcd's Raft module in Go's module cache, which includes its test files."""
    cache = subprocess.run(["go", "env", "GOMODCACHE"], capture_output=True, text=True, check=True).stdout.strip()
    version = re.search(r"go\.etcd\.io/raft/v3 (\S+)", (SOURCES / "go.mod").read_text())
    if version is None:
        raise OracleUnavailable("the raft module is not named in go.mod")
    return Path(cache, f"go.etcd.io/raft/v3@{version[1]}")


def run_harness(oracle: Path, lines: list[str]) -> list[str]:
    """Run directives through etcd's harness and return the output of each one except `reset`, without log lines.

    The list is shorter if the harness exits early.
    """
    process = subprocess.run(
        [oracle], input="\n".join(lines) + "\n", capture_output=True, text=True, timeout=HARNESS_SECONDS_MAX
    )
    outputs = []
    position = 0
    output = process.stdout
    directives = [line for line in lines if not line.startswith("reset")]
    for number, line in enumerate(directives):
        head = f"{line}\n----\n"
        begin = output.find(head, position)
        if begin < 0:
            break
        begin += len(head)
        following = directives[number + 1] if number + 1 < len(directives) else None
        ends = [output.find(f"\n\n{mark}", begin - 1) for mark in ([f"{following}\n----\n", "=== reset"])]
        ends = [end for end in ends if end >= 0]
        end = min(ends) if following is not None and ends else len(output)
        outputs.append(without_log_lines(output[begin:end].rstrip("\n")))
        position = end
    return outputs


def sets_timeouts(oracle: Path) -> bool:
    """Return whether the harness can set election timeouts, which needs a hook from etcd's own tests."""
    lines = ["reset", "add-nodes 1 voters=(1) index=2", "set-randomized-election-timeout 1 timeout=5", "raft-state"]
    return len(run_harness(oracle, lines)) == 3 and "panic" not in run_harness(oracle, lines)


# --- comparing --------------------------------------------------------------------------------------------------------
@dataclass
class ComparisonCounts:
    """The counters of a comparison with etcd."""

    directives: int = 0
    scripts: int = 0
    lines: int = 0
    elections: int = 0
    snapshots: int = 0  # received
    changes: int = 0  # configurations that took effect
    panics: int = 0  # in both implementations
    known: int = 0  # panics only in etcd; see FORWARDED_TWICE
    differences: int = 0
    commands: Counter[str] = field(default_factory=Counter)

    def add(self, other: ComparisonCounts) -> None:
        for name, value in vars(other).items():
            setattr(self, name, getattr(self, name) + value)

    def missing(self, timeouts: bool) -> list[str]:
        """Return the commands that the run never used."""
        hooked = set() if timeouts else {"set-randomized-election-timeout", "tick-election"}
        return [command for command in commands() if not self.commands[command] and command not in hooked]


# etcd appends an invalid configuration change and panics when applying it. This core would not append it.
@patch.object(leader, "is_valid_change", lambda *_: True)
# In etcd, a removed replica does not send its commit index with the rejection of a vote.
@patch.object(election, "commit_hint", lambda _: (0, 0))
def compare(
    oracle: Path,
    seed: int,
    total: int,
    steps: int = STEPS,
    seconds_max: float = float("inf"),
    part: int = 0,
    parts: int = 1,
) -> ComparisonCounts:
    """Compare at least `total` random directives with etcd, stopping after `seconds_max`, and return the counters.

    `part` and `parts` select every n-th script of the seed, so that several processes can share a run.
    """
    timeouts = sets_timeouts(oracle)
    end = time.monotonic() + seconds_max
    figures = ComparisonCounts()
    while figures.directives < total and time.monotonic() < end:
        chunk: list[list[tuple[str, str]]] = []
        while sum(map(len, chunk)) < min(CHUNK, total - figures.directives):
            name = f"{seed}/{(figures.scripts + len(chunk)) * parts + part}"
            chunk.append(list(random_script(Random(name), steps, timeouts)))
        for script, expected in zip(chunk, _etcd_outputs(oracle, chunk), strict=True):
            _compare_script(figures, script, expected)
            figures.scripts += 1
    return figures


def _compare_script(figures: ComparisonCounts, script: list[tuple[str, str]], expected: list[str]) -> None:
    for position, ((line, actual), other) in enumerate(zip(script, expected, strict=True)):
        if line.startswith("reset"):
            continue
        figures.directives += 1
        figures.commands[line.split()[0]] += 1
        figures.lines += actual.count("\n") + 1
        figures.elections += actual.count("State:StateLeader")
        figures.snapshots += actual.count("Snapshot Index:")
        figures.changes += actual.count(" EntryConfChange")
        if actual == other:
            figures.panics += actual == "panic"
            continue
        lines = [line for line, _ in script[: position + 1]]
        if other == "panic" and FORWARDED_TWICE.search(_verbose_output(lines)):
            figures.known += 1
            return
        figures.differences += 1
        if figures.differences <= SHOWN_MAX:
            _show(figures.scripts, lines, other, actual)
        return


def _etcd_outputs(oracle: Path, scripts: list[list[tuple[str, str]]]) -> list[list[str]]:
    """Return etcd's output for each directive of each script. A crash counts as `panic` and restarts the harness."""
    results: list[list[str]] = []
    while len(results) < len(scripts):
        rest = scripts[len(results) :]
        outputs = iter(run_harness(oracle, [line for script in rest for line, _ in script]))
        for script in rest:
            script_outputs: list[str] = []
            for line, _ in script:
                text = "" if line.startswith("reset") else next(outputs, None)
                if text is None:
                    break
                script_outputs.append(text)
            results.append(script_outputs + ["panic"] * (len(script) - len(script_outputs)))
            if len(script_outputs) < len(script):
                break
    return results


def replay(lines: list[str]) -> Iterator[str]:
    """Run directives against this Raft core and yield the output of each."""
    environment = Environment()
    for line in lines:
        if line.startswith("reset"):
            environment = Environment(int(line.partition("=")[2] or 1))
            yield ""
            continue
        directive, _, input_text = line.partition("|")
        yield environment.handle(parse_directive(directive, input_text))


def _verbose_output(lines: list[str]) -> str:
    """Return this core's output for the last directive, including what `log-level` would hide."""
    verbose = [line.split(" log-level=")[0] for line in lines if not line.startswith("log-level")]
    return list(replay(verbose))[-1] if verbose else ""


def _show(number: int, script: list[str], expected: str, actual: str) -> None:
    print(f"script {number}, directive {len(script) - 1}:")
    print("\n".join(f"    {line}" for line in script))
    print("\n".join(difflib.unified_diff(expected.splitlines(), actual.splitlines(), "etcd", "this core", lineterm="")))


# --- recording --------------------------------------------------------------------------------------------------------
def record(oracle: Path, paths: list[Path]) -> int:
    """Record the expected output of scripts from etcd, skipping handwritten ones. Return the number recorded."""
    written = 0
    for path in paths:
        script = parse_script(path.read_text())
        if script.by_hand:
            continue
        written += 1
        lines = [reset(script.setting("heartbeat-tick", 1))]
        lines.extend(case.line + (f"|{case.input}" if case.input else "") for case in script.cases)
        outputs = run_harness(oracle, lines)
        if len(outputs) != len(script.cases) or "panic" in outputs:
            position = outputs.index("panic") if "panic" in outputs else len(outputs)
            raise SystemExit(f"{path.name}: the harness stopped at {script.cases[position].line!r}")
        path.write_text(render_script(script, outputs))
    return written


def commit() -> str:
    if shutil.which("git") is None:
        return "unknown"
    command = ["git", "describe", "--always", "--dirty", "--abbrev=12"]
    process = subprocess.run(command, cwd=SOURCES, capture_output=True, text=True, check=False)
    return process.stdout.strip() or "unknown"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--n", type=int, default=20_000, help="directives at least")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=STEPS, help="directives of one script")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    parser.add_argument("--oracle", type=Path, help="directory of the harness")
    parser.add_argument("--record", nargs="*", type=Path, help="write the expected text of these scripts (all)")
    options = parser.parse_args()
    seconds_max = max(60, options.n // DIRECTIVES_PER_SECOND_MIN)
    begun = time.monotonic()
    result: dict[str, object] = {"target": "raft-oracle", "ok": False, "seed": options.seed, "commit": commit()}
    with tempfile.TemporaryDirectory() as scratch:
        try:
            oracle = find_oracle(options.oracle, Path(scratch))
        except OracleUnavailable as exception:
            print(f"skipped: {exception}")
            print(json.dumps({**result, "skipped": str(exception)}))
            return 2
        if options.record is not None:
            paths = options.record or script_paths(SCRIPTS)
            print(f"{record(oracle, paths)} of {len(paths)} scripts recorded; the others are written by hand")
            return 0
        print(
            f"{options.n:,} random directives of seed {options.seed} through etcd's harness and through this core; "
            f"at most {seconds_max} s",
            flush=True,
        )
        figures = ComparisonCounts()
        share = -(-options.n // options.jobs)
        with ProcessPoolExecutor(options.jobs) as pool:
            running = [
                pool.submit(compare, oracle, options.seed, share, options.steps, seconds_max, part, options.jobs)
                for part in range(options.jobs)
            ]
            for future in running:
                figures.add(future.result())
        missing = figures.missing(sets_timeouts(oracle)) if options.n >= COVERED_FROM else []
    result["ok"] = not figures.differences and not missing and figures.directives >= options.n
    counts = {name: value for name, value in vars(figures).items() if name != "commands"}
    print(" ".join(f"{command}={count}" for command, count in sorted(figures.commands.items())))
    seconds = round(time.monotonic() - begun, 1)
    print(json.dumps({**result, **counts, "missing": missing, "seconds": seconds}))
    return 0 if result["ok"] else 1


if __name__ == "__main__":
    sys.exit(main())
