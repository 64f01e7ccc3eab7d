"""The published parts, and `results.json`, which has the latest run of each."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

import msgspec

from bench.figures.tables import OPERATIONS, Figures

RESULTS_FILE = Path(__file__).with_name("results.json")
SEED = 1
# Any other option may change a size, skip a check, or measure other code or old data.
NEUTRAL_OPTIONS = {"--parts", "--tables", "--steps", "--seed", "--baseline"}


class Part(NamedTuple):
    """A benchmark run that the manual publishes.

    `command` follows `python -m`. In the line of JSON with this `target`, the keys of `path` lead to the figures.
    """

    command: str
    target: str
    path: tuple[str, ...] = ()
    programs: tuple[str, ...] = ()


PARTS = {
    **{
        name: Part(f"bench.stream --parts {name}", "bench-stream", ("parts", name))
        for name in ("queries", "views", "alerts", "meters", "installation")
    },
    "occasional": Part("bench.senders.occasional", "bench-occasional", programs=("etcd",)),
    "plant": Part(
        f"bench.large --tables plant --parts load queries operations --steps {' '.join(OPERATIONS)}",
        "bench-large",
        ("tables", "plant"),
    ),
    "versus": Part("bench.versus", "bench-versus", programs=("javac", "mvn", "unshare", "ip")),
    "hold": Part("bench.history.hold", "bench-hold"),
}


class Measurement(msgspec.Struct, omit_defaults=True):
    """The figures of one part as its benchmark printed them, and their origin. `command` repeats the run."""

    release: str
    commit: str
    machine: str
    command: str
    figures: Figures


type Results = dict[str, Measurement]  # by the name of the part


def read_results(file: Path) -> Results:
    return msgspec.json.decode(file.read_bytes(), type=Results)


def write_results(results: Results, file: Path) -> None:
    file.write_bytes(msgspec.json.format(msgspec.json.encode(dict(sorted(results.items())))) + b"\n")


def result_line(output: str) -> Figures:
    """Return the line of JSON in the output of a benchmark. Raises ValueError unless there is exactly one."""
    runs: list[Figures] = [json.loads(line) for line in output.splitlines() if line.startswith('{"target": ')]
    if len(runs) != 1:
        raise ValueError(f"expected the output of one finished run, but there are {len(runs)} lines of results")
    return runs[0]


def require_publishable(run: Figures) -> None:
    """Raise ValueError unless a run had correct results at the documented sizes. It may have missed a target."""
    if run.get("problems") or not (run["ok"] or run.get("missed")):
        raise ValueError(f"the run failed: {run.get('problems', 'see its output')}")
    options = {argument.partition("=")[0] for argument in run["arguments"] if argument.startswith("-")}
    if others := options - NEUTRAL_OPTIONS:
        raise ValueError(f"only the default workload is published: run it without {', '.join(sorted(others))}")
    if run.get("seed", SEED) != SEED:
        raise ValueError(f"only the default workload is published: run it with seed {SEED}")


def measurements_of(run: Figures) -> Results:
    """Return the published parts of a run. Raises ValueError if it has none."""
    results = {}
    for name, part in PARTS.items():
        figures = run if run["target"] == part.target else {}
        for key in part.path:
            figures = figures.get(key, {})
        if figures:
            command = f"python -m {part.command}"
            results[name] = Measurement(run["release"], run["commit"], run["machine"], command, figures)
    if not results:
        raise ValueError(f"the manual publishes no part of this run of {run['target']}")
    return results


def outdated_parts(results: Results, release: str) -> list[str]:
    """Return the parts that have not been measured on this release."""
    return [name for name in PARTS if name not in results or results[name].release != release]
