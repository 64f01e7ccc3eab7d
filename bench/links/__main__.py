"""Measures the lag, CPU time and traffic of links between real nodes, over TLS and through a relay on loopback.

The last line is JSON. Exits with 1 if a request fails, the center lacks rows or, at the default sizes, a target is
missed.
"""

from __future__ import annotations

import argparse
import sys
import time

from bench.harness.launcher import FAILURES
from bench.harness.measuring import WrongResult
from bench.harness.report import print_heading, print_result, print_row
from bench.links import bulk, live
from bench.links.poor_lines import poor_lines
from bench.links.shapes import GENERATORS

PARTS = {
    part.__name__: part
    for part in (live.live, live.clocks, live.idle, live.sites, bulk.backfill, bulk.outage, bulk.shapes, poor_lines)
}
SIZES = {"devices": 1_000, "sites": 100, "seconds": 60, "scale": 0.1}


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    add("--shapes", nargs="+", choices=GENERATORS, default=list(GENERATORS))
    add("--devices", type=int, help=f"a multiple of {live.GATEWAYS}")
    add("--sites", type=int)
    add("--seconds", type=int, help="the duration of a measurement in real time")
    add("--scale", type=float, help="the rows of `backfill` and `shapes`, as a multiple of those in shapes.py")
    add("--seed", type=int, default=1)
    add("--profile", metavar="COMMAND", help="run this during each measurement, with {pid} and {phase} replaced")
    parser.set_defaults(**SIZES)
    options = parser.parse_args()
    if options.devices % live.GATEWAYS or min(options.devices, options.sites, options.seconds, 200 * options.scale) < 1:
        parser.error(f"sizes must be positive, --devices a multiple of {live.GATEWAYS}, and --scale at least 0.005")
    options.is_full = all(getattr(options, name) >= size for name, size in SIZES.items())
    return options


def main() -> int:
    options = parse_options()
    began = time.monotonic()
    figures, missed, problems = {}, [], []
    for name in options.parts:
        print_heading(name, "measured", "target" if options.is_full else "(not enforced)")
        try:
            for figure in PARTS[name](options):
                print_row(figure.name, figure.value, figure.most or figure.least, missed=figure.is_missed)
                figures[figure.name] = float(figure.value)
                missed += [figure.name] if figure.is_missed else []
        except (*FAILURES, WrongResult) as error:
            problems.append(f"{name}: {error}")
            print(f"  FAILED {problems[-1]}", flush=True)
    outcome = {"ok": not problems and not (missed and options.is_full), "problems": problems, "missed": missed}
    sizes = {name: getattr(options, name) for name in SIZES}
    return print_result("bench-links", began, outcome | {"sizes": sizes, "seed": options.seed, "figures": figures})


if __name__ == "__main__":
    sys.exit(main())
