"""Runs histories of views with joins: `python -m tests.installation.joining --help`. The last line is a JSON object."""

from __future__ import annotations

import json
import logging
import sys
from collections import Counter

import click

from tests.installation.joining.alone import ROUNDS, Plan, run_alone
from tests.simulator.runs import current_commit


@click.command()
@click.option("--seed", default=1, show_default=True, help="The first seed.")
@click.option("--seeds", type=click.IntRange(1), default=1, show_default=True, help="The number of seeds.")
@click.option("--nodes", type=click.IntRange(1, 5), default=1, show_default=True)
@click.option("--rounds", type=click.IntRange(0, 30), default=ROUNDS, show_default=True)
@click.option("--keep-going", is_flag=True, help="Continue after a seed fails.")
def main(seed: int, seeds: int, nodes: int, rounds: int, keep_going: bool) -> None:
    """Compare generated views with a model. If a seed fails, print its history, and exit with 1."""
    logging.basicConfig(level="CRITICAL")
    counts: Counter[str] = Counter()
    failures = []
    for number in range(seed, seed + seeds):
        outcome = run_alone(Plan(number, nodes, rounds))
        counts.update(outcome.counts, runs=1)
        if outcome.promise:
            print(outcome.report, end="\n\n", flush=True)
            failures.append(f"seed {number}: {outcome.promise}")
            if not keep_going:
                break
    summary = {"target": "join-histories", "ok": not failures, "seed": seed, "failures": failures, **counts}
    print(json.dumps(summary | {"commit": current_commit()}))
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
