"""The simulation's command line: `python -m tests.simulator --seed N | --seeds M`.

One seed runs twice and must give the same digest of events. Several run once each, on `--jobs` processes. The last line
is a JSON object.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from collections.abc import Iterator
from functools import partial

import click

from iotdb_cluster.common.precision import PER_MS
from tests.simulator.growth import run_sequence
from tests.simulator.runs import SeedOutcome, current_commit, run_seeds
from tests.simulator.swarm import run_seed
from tests.simulator.zone_loss import run_zone_loss

MINUTES_MAX = 240.0
JOBS_MAX = 64


def _seeds(seed: int, seeds: int | None, deadline: float) -> Iterator[int]:
    for number in [seed, seed] if seeds is None else range(seed, seed + seeds):
        if time.monotonic() > deadline:
            return
        yield number


@click.command()
@click.option("--seed", type=int, default=1, show_default=True)
@click.option("--seeds", type=click.IntRange(1), help="Run this many seeds, from --seed on, once each.")
@click.option("--jobs", type=click.IntRange(1, JOBS_MAX), default=1, show_default=True, help="Processes.")
@click.option("--minutes", type=float, default=MINUTES_MAX, show_default=True, help="Time limit; fail if seeds remain.")
@click.option("--keep-going", is_flag=True, help="Continue after a seed fails.")
@click.option("--growth", is_flag=True, help="Sequences of joins and leaves instead of the swarm.")
@click.option("--tables", is_flag=True, help="Run table clients in every seed of the swarm.")
@click.option("--rollups", "focus", flag_value="rollups", help="Run the workloads of materialized views in every seed.")
@click.option("--corrections", "focus", flag_value="corrections", help="Run those of UPDATE and DELETE in every seed.")
@click.option("--signals", "focus", flag_value="signals", help="Run that of a wide, sparse table in every seed.")
@click.option("--zones", type=click.IntRange(6), help="Form a cluster of this many nodes and lose a zone.")
@click.option("--precision", type=click.Choice(list(PER_MS)), default="ms", show_default=True, help="Timestamp unit.")
@click.option("--log", "level", default="", help="Log level of the nodes; by default they log nothing.")
def main(
    seed: int,
    seeds: int | None,
    jobs: int,
    minutes: float,
    keep_going: bool,
    growth: bool,
    tables: bool,
    focus: str | None,
    zones: int | None,
    precision: str,
    level: str,
) -> None:
    """Run simulated clusters. If a seed fails, print its last events and how to repeat it, and exit with 1."""
    if level:
        logging.basicConfig(level=level.upper(), format="%(levelname)s %(name)s: %(message)s")
    else:
        logging.disable(logging.CRITICAL)
    description = f"seed {seed}, twice" if seeds is None else f"{seeds} seeds from {seed} on"
    print(f"cluster simulation: {description}; time limit {minutes:g} minutes", flush=True)
    began = time.monotonic()
    finished: list[SeedOutcome] = []
    scenario = (
        partial(run_sequence, precision=precision, focus=focus or "")
        if growth
        else partial(run_seed, precision=precision, tables=tables, focus=focus or "")
    )
    if zones:
        scenario = partial(run_zone_loss, precision=precision, nodes=zones)
    for run in run_seeds(_seeds(seed, seeds, began + minutes * 60), jobs, scenario):
        finished.append(run)
        print(run.line, flush=True)
        if run.result is None and not keep_going:
            break
    failures = [run.failure.partition("\n")[0] for run in finished if run.result is None]
    digests = [run.result.digest for run in finished if run.result is not None]
    if seeds is None and len(set(digests)) > 1:
        failures.append("two runs of one seed gave different digests")
    if not failures and len(finished) < (seeds or 2):
        failures.append(f"only {len(finished)} of {seeds or 2} runs started in {minutes:g} minutes: raise --minutes")
    costs = [run.cpu_s for run in finished] or [0.0]
    three_node_costs = [run.cpu_s for run in finished if run.result is not None and run.result.nodes == 3] or [0.0]
    summary = {
        "target": "sim-zones" if zones else "sim-membership" if growth else "sim",
        "ok": not failures,
        "seed": seed,
        "precision": precision,
        "runs": len(finished),
        "digest": digests[-1] if digests else "",
        "failures": failures,
        "cpu_s_mean": round(sum(costs) / len(costs), 2),
        "cpu_s_max": round(max(costs), 2),
        "cpu_s_max_of_three_nodes": round(max(three_node_costs), 2),
        "commit": current_commit(),
        "seconds": round(time.monotonic() - began, 1),
    }
    print(json.dumps(summary))
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
