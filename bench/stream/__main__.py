"""Measures the server CPU time of a fleet that keeps sending: its queries, its materialized views and its late rows.

Each part starts empty nodes of 1 GiB. `alerts`, `backups` and `installation` run only if they are named.

The last line is JSON. Exits with 1 if a request fails, a result is wrong or, at full sizes, a target is missed.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path

from bench.harness.launcher import FAILURES
from bench.harness.measuring import WrongResult
from bench.harness.report import print_heading, print_result, print_row
from bench.stream import parts
from bench.stream.alerts import alerts
from bench.stream.backups import backups
from bench.stream.installation import installation
from bench.stream.queries import TEMPLATES
from bench.stream.targets import targets
from iotdb_cluster.cli.import_export.process_setup import keep_freed_memory

PARTS = {
    "queries": parts.queries,
    "views": parts.views,
    "meters": parts.meters,
    "alerts": alerts,
    "backups": backups,
    "installation": installation,
}
SIZES = {
    "devices": (100_000, "of the fleet"),
    "interval_ms": (10_000, "between the rows of a device"),
    "history_minutes": (105.0, "before `queries` and `views`"),
    "phase_s": (270.0, "of each measurement of `views` and `alerts`"),
    "meters": (10_000, "of `meters`"),
    "days": (28, "of `meters`"),
    "backup_interval_s": (300, "of `backups`"),
    "installation_hours": (4.0, "of history"),
    "installation_minutes": (20.0, "at the fleet's pace"),
}
DEVICES_MAX = 1_000_000  # a name has six digits


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=["queries", "views", "meters"])
    add("--queries", nargs="+", choices=TEMPLATES, default=list(TEMPLATES), metavar="NAME", help=", ".join(TEMPLATES))
    add("--views", nargs="+", choices=parts.WINDOWS_MS, default=list(parts.WINDOWS_MS))
    for size, (default, meaning) in SIZES.items():
        add(
            f"--{size.replace('_', '-')}",
            type=type(default),
            default=default,
            metavar="N",
            help=f"{meaning}: {default:g}",
        )
    add("--zone", default="Europe/Berlin", help="of the node and the days of `meters`")
    add("--seed", type=int, default=1)
    add("--no-clickhouse", action="store_true", help="neither compare nor check the queries")
    add("--checkout", type=Path, metavar="DIR", help="run the server of another source tree")
    add("--baseline", type=Path, metavar="FILE", help="the output of a run with --checkout")
    add("--quiet-s", type=float, metavar="S", help="the idle time that ends a load, for shorter waits")
    add("--profile", metavar="COMMAND", help="run this during each measurement, with {pid} and {phase} replaced")
    options = parser.parse_args()
    if any(getattr(options, size) <= 0 for size in SIZES) or max(options.devices, options.meters) > DEVICES_MAX:
        parser.error(f"sizes and durations must be positive, with at most {DEVICES_MAX} devices")
    if options.interval_ms < 1_000 or parts.HOUR_MS % options.interval_ms:
        parser.error("--interval-ms must be at least 1000, and divide an hour")
    try:
        options.baseline = (
            json.loads(options.baseline.read_text().splitlines()[-1])["parts"] if options.baseline else {}
        )
    except (OSError, ValueError, LookupError) as error:
        parser.error(f"--baseline is not the output of this benchmark: {error}")
    return options


def main() -> int:
    options = parse_options()
    keep_freed_memory()  # otherwise page faults take most of the time that this process spends on a load
    began = time.monotonic()
    figures, problems = {}, []
    for name in options.parts:
        try:
            figures[name] = PARTS[name](options)
        except (*FAILURES, WrongResult) as error:
            problems.append(f"{name}: {error}")
            print(problems[-1], file=sys.stderr)

    sizes = {size: getattr(options, size) for size in SIZES}
    is_enforced = len(options.queries) == len(TEMPLATES) and all(sizes[size] == SIZES[size][0] for size in SIZES)
    print_heading("targets" if is_enforced else "targets (not enforced in this run)", "measured", "target")
    missed = []
    for name, figure, limit in targets(figures, options.baseline):
        print_row(name, figure, limit, missed=figure > limit)
        if figure > limit:
            missed.append(name)
    outcome = {"ok": not problems and not (missed and is_enforced), "problems": problems, "missed": missed}
    source = {"checkout": str(options.checkout), "commit": None} if options.checkout else {}
    return print_result("bench-stream", began, outcome | source | sizes | {"seed": options.seed, "parts": figures})


if __name__ == "__main__":
    sys.exit(main())
