"""Runs histories of undos: `python -m tests.installation.undoing --help`. The last line is a JSON object."""

from __future__ import annotations

import json
import logging
import multiprocessing
import sys
from collections import Counter
from collections.abc import Iterable, Iterator

import click

from tests.installation.undoing.alone import Outcome, Plan, reduced, refuses_too_many, run_alone
from tests.installation.undoing.histories import MOVES
from tests.simulator.runs import current_commit

JUDGED_UNDOS_MIN = 50  # the share of refusals among fewer says little


def _run_all(plans: Iterable[Plan], jobs: int) -> Iterator[Outcome]:
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        yield from pool.imap(run_alone, plans)


@click.command()
@click.option("--seed", default=1, show_default=True, help="The first seed.")
@click.option("--seeds", type=click.IntRange(1), default=1, show_default=True, help="The number of seeds.")
@click.option("--moves", help="Only the moves at these positions, such as 0,3,12.")
@click.option("--nodes", type=click.IntRange(1, 3), default=1, show_default=True)
@click.option("--crashes", is_flag=True, help="Kill nodes during some moves.")
@click.option("--jobs", type=click.IntRange(1, 64), default=1, help="Processes.")
@click.option("--reduce", "reduces", is_flag=True, help="Reduce a failure to a short history.")
@click.option("--keep-going", is_flag=True, help="Continue after a seed fails.")
@click.option("--verbose", is_flag=True, help="Also print the histories that pass.")
def main(
    seed: int,
    seeds: int,
    moves: str | None,
    nodes: int,
    crashes: bool,
    jobs: int,
    reduces: bool,
    keep_going: bool,
    verbose: bool,
) -> None:
    """Compare undos in any order with a replay. If a seed fails, print its history, and exit with 1."""
    logging.basicConfig(level="CRITICAL")
    positions = range(MOVES) if moves is None else [int(word) for word in moves.split(",") if word]
    counts: Counter[str] = Counter()
    failures = []
    for outcome in _run_all([Plan(number, positions, nodes, crashes) for number in range(seed, seed + seeds)], jobs):
        counts.update(outcome.counts, runs=1)
        if outcome.promise or verbose:
            print((reduced(outcome) if reduces and outcome.promise else outcome).report, end="\n\n", flush=True)
        if outcome.promise:
            failures.append(f"seed {outcome.plan.seed}: {outcome.promise}")
            if not keep_going:
                break
    if counts["wanted_undos"] >= JUDGED_UNDOS_MIN and refuses_too_many(counts):
        failures.append(f"{counts['unrecoverable']} of {counts['wanted_undos']} undos stay refused")
    summary = {"target": "sim-undo", "ok": not failures, "seed": seed, "failures": failures, **counts}
    print(json.dumps(summary | {"commit": current_commit()}))
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
