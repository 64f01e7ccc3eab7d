"""Runs seeds of the installation test: `python -m tests.installation --help`. The last line is a JSON object."""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, as_completed, wait
from dataclasses import replace
from functools import partial
from importlib import import_module
from itertools import count, takewhile

import click

from iotdb_cluster.common.precision import PER_MS
from tests.installation.pairs import Pairs
from tests.installation.plan import ROUNDS, Plan, Rounds, draw_plan, parse_rounds
from tests.installation.presets import PRESETS
from tests.installation.processes import run_on_processes
from tests.installation.reduction import reduce_failure
from tests.installation.scenario import Outcome
from tests.installation.simulated import simulate
from tests.simulator.nodes import warm_up_parsers
from tests.simulator.runs import current_commit
from tests.simulator.thresholds import declared_thresholds

Run = Callable[[Plan], Outcome]


def _prepare_forks() -> None:
    """Load once what each fork would otherwise load for itself."""
    warm_up_parsers()
    declared_thresholds()
    import_module("iotdb_cluster.coordinator.table_queries.execution")


def _simulate_in_fork(plan: Plan) -> Outcome:
    """Run a plan in a new process. The process-wide state that earlier runs leave would keep it from repeating."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        return pool.submit(simulate, plan).result()


def _timed(run: Run, plan: Plan) -> tuple[Outcome, float]:
    def cpu_s() -> float:
        times = os.times()
        return times.user + times.system + times.children_user + times.children_system

    began = cpu_s()
    return run(plan), cpu_s() - began


def _run_all(run: Run, plans: Iterable[Plan], jobs: int) -> Iterator[tuple[Outcome, float]]:
    if jobs == 1:
        yield from map(partial(_timed, run), plans)
        return
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("fork")) as pool:
        running = set()
        for plan in plans:  # drawn only when a process is free, because the time may be up by then
            running.add(pool.submit(_timed, run, plan))
            if len(running) == jobs:
                ended, running = wait(running, return_when=FIRST_COMPLETED)
                yield from (future.result() for future in ended)
        yield from (future.result() for future in as_completed(running))


def _seeds(first: int, seeds: int | None, minutes: float | None) -> Iterable[int]:
    if minutes is None:
        return range(first, first + (seeds or 1))
    deadline = time.monotonic() + 60 * minutes
    return takewhile(lambda _: time.monotonic() < deadline, range(first, first + seeds) if seeds else count(first))


@click.command()
@click.option("--seed", default=1, show_default=True, help="The first seed.")
@click.option("--seeds", type=click.IntRange(1), help="The number of seeds; by default 1, or any with --minutes.")
@click.option("--minutes", type=click.FloatRange(0, min_open=True), help="Start no further seed after this time.")
@click.option("--preset", type=click.Choice(list(PRESETS)), help="Concentrate on one subject.")
@click.option("--jobs", type=click.IntRange(1, 64), default=1, help="Processes.")
@click.option("--rounds", type=click.IntRange(0, 30), default=ROUNDS, show_default=True)
@click.option("--nodes", type=click.IntRange(1, 3), help="The size of the edge, instead of the seed's.")
@click.option("--precision", type=click.Choice(list(PER_MS)), help="The edge's unit of time, instead of the seed's.")
@click.option("--steps", type=parse_rounds, help="Rounds such as update:7+crash,merge, instead of the seed's.")
@click.option("--devices", help="Only these devices write, such as rest,mqtt_rule.")
@click.option("--processes", is_flag=True, help="Use real processes, and upgrade them from the previous release.")
@click.option("--reduce", "reduces", is_flag=True, help="Reduce a failure to a short history.")
@click.option("--keep-going", is_flag=True, help="Continue after a seed fails.")
@click.option("--pairs", "reports_pairs", is_flag=True, help="Print which steps have followed and overlapped which.")
@click.option("--log", "level", default="CRITICAL", help="The log level of simulated nodes.")
def main(
    seed: int,
    seeds: int | None,
    minutes: float | None,
    preset: str | None,
    jobs: int,
    rounds: int,
    nodes: int | None,
    precision: str | None,
    steps: Rounds | None,
    devices: str | None,
    processes: bool,
    reduces: bool,
    keep_going: bool,
    reports_pairs: bool,
    level: str,
) -> None:
    """Test a whole installation against a model. If a seed fails, print its history, and exit with 1."""
    logging.basicConfig(level=level.upper(), format="%(levelname)s %(name)s: %(message)s")
    if not processes:
        _prepare_forks()
    run = run_on_processes if processes else _simulate_in_fork
    flags = " --processes" * processes
    writers = None if devices is None else tuple(filter(None, devices.split(",")))
    given = {"rounds": steps, "devices": writers, "precision": precision}
    changes = {name: value for name, value in given.items() if value is not None}
    plans = (
        replace(draw_plan(number, rounds, nodes, preset or "", on_processes=processes), **changes)
        for number in _seeds(seed, seeds, minutes)
    )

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

    if seeds and counts["runs"] < seeds and not failures:
        failures.append(f"only {counts['runs']} of {seeds} seeds have started in time: raise --minutes")
    if reports_pairs:
        print(pairs.report())
    print(pairs.summary())
    summary = {
        "target": f"sim-{preset or 'installation'}",
        "ok": not failures,
        "seed": seed,
        "failures": failures,
        **counts,
    }
    print(json.dumps(summary | {"commit": current_commit()}))
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
