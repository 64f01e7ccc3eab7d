"""Runs seeds of the installation test: `python -m tests.installation --help`. The last line is a JSON object."""

from __future__ import annotations

import json
import logging
import multiprocessing
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial

import click

from iotdb_cluster.simulation.runs import current_commit
from tests.installation.known_faults import KnownFault
from tests.installation.pairs import Pairs
from tests.installation.plan import ROUNDS, Plan, Rounds, draw_plan, parse_rounds, with_upgrade
from tests.installation.processes import run_on_processes
from tests.installation.reduction import reduce_failure
from tests.installation.scenario import Outcome
from tests.installation.simulated import simulate

Run = Callable[[Plan], Outcome]


def _timed(run: Run, plan: Plan) -> tuple[Outcome, float]:
    began = time.process_time()
    return run(plan), time.process_time() - began


def _run_all(run: Run, plans: Iterable[Plan], jobs: int) -> Iterator[tuple[Outcome, float]]:
    if jobs == 1:
        yield from map(partial(_timed, run), plans)
        return
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        yield from pool.imap(partial(_timed, run), plans)


@click.command()
@click.option("--seed", default=1, show_default=True, help="The first seed.")
@click.option("--seeds", type=click.IntRange(1), default=1, help="The number of seeds.")
@click.option("--jobs", type=click.IntRange(1, 64), default=1, help="Processes.")
@click.option("--rounds", type=click.IntRange(0, 30), default=ROUNDS, show_default=True)
@click.option("--nodes", type=click.IntRange(1, 3), help="The size of the edge, instead of the seed's.")
@click.option("--steps", type=parse_rounds, help="Rounds such as update:7+crash,merge, instead of the seed's.")
@click.option("--devices", help="Only these devices write, such as rest,mqtt_rule.")
@click.option("--processes", is_flag=True, help="Use real processes, and upgrade them from the previous release.")
@click.option("--strict", is_flag=True, help="Fail on the known faults, too.")
@click.option("--reduce", "reduces", is_flag=True, help="Reduce a failure to a short history.")
@click.option("--keep-going", is_flag=True, help="Continue after a seed fails.")
@click.option("--pairs", "reports_pairs", is_flag=True, help="Print which steps have followed and overlapped which.")
@click.option("--log", "level", default="CRITICAL", help="The log level of simulated nodes.")
def main(
    seed: int,
    seeds: int,
    jobs: int,
    rounds: int,
    nodes: int | None,
    steps: Rounds | None,
    devices: str | None,
    processes: bool,
    strict: bool,
    reduces: bool,
    keep_going: bool,
    reports_pairs: bool,
    level: str,
) -> None:
    """Test a whole installation against a model. If a seed fails, print its history, and exit with 1."""
    logging.basicConfig(level=level.upper(), format="%(levelname)s %(name)s: %(message)s")
    run = partial(run_on_processes if processes else simulate, excused=() if strict else tuple(KnownFault))
    flags = " --strict" * strict + " --processes" * processes
    plans = [draw_plan(number, rounds, nodes) for number in range(seed, seed + seeds)]
    if processes:
        plans = list(map(with_upgrade, plans))
    if steps is not None:
        plans = [replace(plan, rounds=steps) for plan in plans]
    if devices is not None:
        plans = [replace(plan, devices=tuple(filter(None, devices.split(",")))) for plan in plans]

    pairs = Pairs()
    counts: Counter[str] = Counter()
    failures = []
    for outcome, cpu_s in _run_all(run, plans, jobs):
        pairs.add(outcome.pairs)
        counts.update(outcome.counts, runs=1)
        line = f"seed {outcome.plan.seed}: {outcome.promise or 'passed'}"
        print(f"{line}; {outcome.plan.nodes} nodes, {cpu_s:.1f} s of CPU, digest {outcome.digest}", flush=True)
        if outcome.promise:
            failures.append(line)
            print(outcome.report + flags, flush=True)
            if reduces:
                print("reducing the history", flush=True)
                print(reduce_failure(outcome, run).report + flags, flush=True)
            if not keep_going:
                break

    if reports_pairs:
        print(pairs.report())
    print(pairs.summary())
    summary = {"target": "sim-installation", "ok": not failures, "seed": seed, "failures": failures, **counts}
    print(json.dumps(summary | {"commit": current_commit()}))
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
