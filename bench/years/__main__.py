"""Compares installations with years of history with young ones that have the same tables, devices and workload.

Nodes have 1 GiB, and one installation runs at a time. `scenario` runs only if it is named.

The last line is JSON. Exits with 1 if a request fails, a result is wrong or, at full sizes, a target is missed.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path

from bench.harness.launcher import FAILURES, export
from bench.harness.measuring import Figures, WrongResult
from bench.harness.report import print_heading, print_result, print_row
from bench.years import backups, erasure
from bench.years.builder import Builder
from bench.years.installation import TIMEOUT_S, NodeExited
from bench.years.latest import latest
from bench.years.scenario import STEPS, scenario
from bench.years.targets import TARGETS
from iotdb_cluster.cli.local_cluster import loopback

PREVIOUS_RELEASE = "790dd7ff"
PARTS = {
    "delete": erasure.delete,
    "drop_column": erasure.drop_column,
    "stalls": backups.stalls,
    "increment": backups.increment,
    "memory": backups.memory,
    "restart": backups.restart,
    "latest": latest,
    "scenario": scenario,
}
SIZES = {
    "partition_interval": (86_400, "in seconds"),
    "tables": (24, "of the installations whose size is given in shards"),
    "devices": (4, "of each small table; with more than 64, four nodes get more shards than given"),
    "fleet_devices": (1_000, "of the table with a file for each partition"),
    "files": (366, "of that table, in `delete`, `drop_column` and `latest`"),
    "partitions": (3_650, "of the small table of `latest`"),
    "shards": (36_500, "of the old node in `stalls` and `increment`"),
    "young_shards": (90, "of the young one"),
    "memory_shards": (87_600, "of the old node in `memory`"),
    "memory_young_shards": (1_095, "of the young one"),
    "restart_shards": (24_090, "of each node in `restart`"),
    "scenario_shards": (90_000, "of each node in `scenario`"),
    "log_entries": (500, "that a group keeps for an absent node in `scenario`"),
    "rounds": (3, "of repeated measurements"),
    "erasure_wait_s": (75.0, "until compaction has begun to apply a deletion"),
    "quiet_s": (3.0, "for which nodes must be idle before a measurement"),
}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=[name for name in PARTS if name != "scenario"])
    add("--steps", nargs="+", choices=STEPS, default=list(STEPS), help="of `scenario`")
    for size, (default, meaning) in SIZES.items():
        flag = f"--{size.replace('_', '-')}"
        add(flag, type=type(default), default=default, metavar="N", help=f"{meaning}: {default:g}")
    add("--seed", type=int, default=1)
    add("--data", type=Path, metavar="DIR", help="keep the built installations here, and reuse them")
    source = parser.add_mutually_exclusive_group().add_argument
    source("--checkout", type=Path, metavar="DIR", help="run the server of another source tree")
    source("--previous", action="store_true", help=f"run the server of the previous release, {PREVIOUS_RELEASE}")
    options = parser.parse_args()
    if any(getattr(options, size) <= 0 for size in SIZES):
        parser.error("sizes and durations must be positive")
    return options


def _print_part(name: str, part: Figures) -> None:
    print_heading(name, *part)
    for figure in next(iter(part.values())):
        print_row(figure, *(side[figure] for side in part.values()))


def _run_parts(builder: Builder, options: argparse.Namespace) -> tuple[Figures, list[str]]:
    """Return the figures of the parts that succeed, and the errors of the others."""
    figures = {}
    problems = []
    for name in options.parts:
        try:
            figures[name] = PARTS[name](builder, options)
        except (*FAILURES, WrongResult, NodeExited, loopback.StartError) as error:
            problems.append(f"{name}: {error}")
            print(problems[-1], file=sys.stderr)
        else:
            _print_part(name, figures[name])
    return figures, problems


def main() -> int:
    options = parse_options()
    began = time.monotonic()
    # `LoopbackCluster` has no parameters for these limits, which old nodes that share a few cores exceed.
    loopback.START_TIMEOUT_S = loopback.STOP_TIMEOUT_S = TIMEOUT_S
    with tempfile.TemporaryDirectory(prefix="iotdb-bench-") as scratch:
        checkout = export(PREVIOUS_RELEASE, scratch) if options.previous else options.checkout
        directory = (options.data or Path(scratch)).resolve()
        directory.mkdir(parents=True, exist_ok=True)
        figures, problems = _run_parts(Builder(directory, checkout and checkout.resolve(), options), options)

    sizes = {size: getattr(options, size) for size in SIZES}
    is_enforced = all(sizes[size] == default for size, (default, _) in SIZES.items())
    print_heading("targets" if is_enforced else "targets (not enforced in this run)", "measured", "target")
    missed = []
    for part, part_figures in figures.items():
        for name, figure, limit in TARGETS[part](part_figures):
            is_missed = limit is not None and figure > limit
            print_row(f"{part}: {name}", figure, limit, missed=is_missed)
            if is_missed:
                missed.append(f"{part}: {name}")
    outcome = {"ok": not problems and not (missed and is_enforced), "problems": problems, "missed": missed}
    source = {"checkout": checkout.name, "commit": None} if checkout else {}
    return print_result("bench-years", began, outcome | source | sizes | {"seed": options.seed, "parts": figures})


if __name__ == "__main__":
    sys.exit(main())
