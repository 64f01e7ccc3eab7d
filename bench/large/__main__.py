"""Measures the server CPU time of loading and querying tables of billions of points, and compares with ClickHouse.

Each part restarts a node of 1 GiB. With --data, the tables are kept, and the parts can run separately.

The last line is JSON. Exits with 1 if a request fails, a result is wrong or, at full sizes, a target is missed.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path

from bench.harness.launcher import FAILURES
from bench.harness.measuring import Figures, WrongResult
from bench.harness.report import print_heading, print_result, print_row
from bench.large import targets
from bench.large.data import DAY_MS, TABLES
from bench.large.operations import STEPS
from bench.large.parts import PARTS, applies
from bench.large.queries import TEMPLATES
from bench.large.run import Run
from bench.large.sweep import LADDERS, sweep
from iotdb_cluster.cli.import_export.process_setup import keep_freed_memory

SIZES = ("devices", "days", "interval_ms")
DEVICE_COUNTS = range(10, 1_000_001)  # corrections name the first devices, and a name has six digits


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--tables", nargs="+", choices=TABLES, default=list(TABLES))
    add("--parts", nargs="+", choices=[*PARTS, "sweep"], default=[*PARTS, "sweep"])
    add("--queries", nargs="+", choices=TEMPLATES, default=list(TEMPLATES), metavar="NAME", help=", ".join(TEMPLATES))
    add("--steps", nargs="+", choices=STEPS, default=STEPS, metavar="NAME", help=f"of operations: {', '.join(STEPS)}")
    for size in SIZES:
        add(f"--{size.replace('_', '-')}", type=int, metavar="N", help="default: that of each table")
    add("--seed", type=int, default=1, help="selects the devices, fields and words of the queries")
    add("--data", type=Path, metavar="DIR", help="keep loaded tables here, and reuse those that are here")
    add("--cluster", type=Path, metavar="DIR", help="the stopped cluster that has the table, if it is not in --data")
    add("--keep", type=Path, metavar="DIR", help="move the cluster of `operations` here at the end")
    add("--clickhouse", type=Path, metavar="DIR", help="the peer's directory, if it is not in --data")
    add("--no-clickhouse", action="store_true", help="of the queries, check only `count`")
    add("--checkout", type=Path, metavar="DIR", help="run the server of another source tree")
    add("--baseline", metavar="FILE", help="the output of `load` and `view` for release 0.6.0, and of `undo` for 0.8.0")
    add("--shorter", metavar="FILE", help="the output of `load`, `queries` and `operations` for fewer days")
    add("--quiet-s", type=float, metavar="S", help="the idle time that ends a load or a step, for shorter waits")
    add("--ladders", nargs="+", choices=LADDERS, default=list(LADDERS), help="of the sweep, by longest interval")
    add("--sweep-scale", type=float, default=1, metavar="X", help="multiply the devices of the sweep")
    add("--profile", metavar="COMMAND", help="run this during each load and query, with {pid} and {phase} replaced")
    options = parser.parse_args()
    numbers = [getattr(options, name) for name in (*SIZES, "quiet_s", "sweep_scale")]
    if any(number is not None and number <= 0 for number in numbers):
        parser.error("sizes and durations must be positive")
    if options.devices and options.devices not in DEVICE_COUNTS:
        parser.error(f"--devices must be from {DEVICE_COUNTS[0]} to {DEVICE_COUNTS[-1]}")
    if options.interval_ms and DAY_MS % options.interval_ms:
        parser.error("--interval-ms must divide a day")
    if (options.cluster or options.clickhouse) and len(options.tables) > 1:
        parser.error("--cluster and --clickhouse have one table: name it with --tables")
    try:
        options.baseline = targets.read_figures(options.baseline) if options.baseline else {}
        options.shorter = targets.read_figures(options.shorter) if options.shorter else {}
    except (OSError, ValueError) as error:
        parser.error(str(error))
    return options


def run_table(name: str, options: argparse.Namespace, problems: list[str]) -> Figures:
    """Run the selected parts for one table until one of them fails, and return the figures of each."""
    sizes = {size: getattr(options, size) or getattr(TABLES[name], size) for size in SIZES}
    figures = {}
    with closing(Run(replace(TABLES[name], **sizes), options, problems)) as run:
        for part, measure in PARTS.items():
            if part in options.parts and applies(part, run.table):
                try:
                    figures[part] = sizes | measure(run)
                except (*FAILURES, WrongResult, ValueError) as error:
                    run.fail(part, error)
                    break
    return figures


def has_full_size(options: argparse.Namespace) -> bool:
    is_shortened = options.days and any(options.days < TABLES[name].days for name in options.tables)
    is_partial = len(options.queries) < len(TEMPLATES)
    return not (is_shortened or is_partial or options.devices or options.interval_ms or options.sweep_scale < 1)


def main() -> int:
    options = parse_options()
    keep_freed_memory()  # otherwise page faults take most of the time that this process spends on a load
    began = time.monotonic()
    problems: list[str] = []
    with nullcontext(options.data) if options.data else tempfile.TemporaryDirectory(prefix="large-") as directory:
        options.data = Path(directory)
        options.data.mkdir(parents=True, exist_ok=True)
        tables = {name: run_table(name, options, problems) for name in options.tables}
        swept = sweep(options, problems) if "sweep" in options.parts else {}
    is_enforced = has_full_size(options)
    print_heading("targets" if is_enforced else "targets (not enforced in this run)", "measured", "target")
    missed = []
    for name, figure, limit in (
        *targets.query_targets(tables),
        *targets.memory_targets(tables),
        *targets.baseline_targets(tables, options.baseline),
        *targets.growth_targets(tables, options.shorter),
        *targets.operation_targets(tables, options.shorter),
        *targets.undo_targets(tables, options.baseline),
        *targets.sweep_targets(swept),
    ):
        print_row(name, figure, limit, missed=figure > limit)
        if figure > limit:
            missed.append(name)
    outcome = {"ok": not problems and not (missed and is_enforced), "problems": problems, "missed": missed}
    source = {"checkout": str(options.checkout), "commit": None} if options.checkout else {}
    figures = {"seed": options.seed, "tables": tables, "sweep": swept}
    return print_result("bench-large", began, outcome | source | figures)


if __name__ == "__main__":
    sys.exit(main())
