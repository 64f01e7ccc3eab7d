"""Looks for cliffs in the cost of queries, from one row per day to ten per second.

No single table size suits that range. So it is covered by overlapping ladders, each with fixed devices and days.
"""

from __future__ import annotations

import argparse
from contextlib import closing
from itertools import chain, pairwise

from bench.harness.measuring import Figures
from bench.harness.nodes import finish_background_work, started
from bench.large.data import DAY_MS, MINUTE_MS, Table
from bench.large.queries import standard_queries
from bench.large.run import LoadRecord, Run
from bench.large.writers import TableWriter

LADDERS = {  # the longest interval in ms, devices, days
    "1d": (DAY_MS, 10_000, 56),
    "96m": (96 * MINUTE_MS, 2_500, 14),
    "6m": (6 * MINUTE_MS, 300, 8),
    "24s": (24_000, 80, 2),
    "1600ms": (1_600, 10, 1),
}
HALVINGS = 4
FIELD_COUNT = 3
COST_MS_MIN = 10  # the ratio to a smaller cost is mostly noise


def ladder_tables(name: str, scale: float) -> list[Table]:
    """Return the tables of a ladder, from the longest interval to the shortest. Each has its own database."""
    longest_ms, devices, days = LADDERS[name]
    devices = max(1, round(devices * scale))
    intervals = [longest_ms >> halvings for halvings in range(HALVINGS + 1)]
    return [
        Table(f"{devices} devices, {ms / 1_000:g} s", devices, FIELD_COUNT, ms, days, database=f"grid_{name}_{ms}")
        for ms in intervals
    ]


def worst_halvings(ladders: list[dict[str, Figures]]) -> dict[str, tuple[float, str]]:
    """Return each query's highest ratio of costs between successive tables, and the name of the denser table."""
    worst: dict[str, tuple[float, str]] = {}
    for ladder in ladders:
        for (_, sparser), (name, denser) in pairwise(ladder.items()):
            for query in filter(sparser.__contains__, denser):
                step = denser[query]["ms"] / max(sparser[query]["ms"], COST_MS_MIN), name
                worst[query] = max(step, worst.get(query, step))
    return worst


def sweep(options: argparse.Namespace, problems: list[str]) -> Figures:
    """Load all tables into one node unless it has them, restart it, and query each."""
    ladders = [ladder_tables(name, options.sweep_scale) for name in options.ladders]
    tables = list(chain(*ladders))
    directory = options.data / f"sweep-{'-'.join(options.ladders)}-{options.sweep_scale:g}"
    if not LoadRecord.read(directory):
        with started(directory, options.checkout) as server:
            for table in tables:
                with closing(TableWriter(server, table)) as writer:
                    writer.write_days(0)
                    writer.session.execute("FLUSH")
            finish_background_work(server, options.quiet_s)
        LoadRecord(tables[-1]).write(directory)
    costs = {}
    with started(directory, options.checkout) as server:
        run = Run(tables[0], options, problems)
        run.warm_up(server)
        for table in tables:
            costs[table] = run.with_table(table, peer=None).measure("sweep", server, standard_queries(table))["queries"]
    figures = [{table.name: costs[table] for table in ladder} for ladder in ladders]
    return {"ladders": figures, "worst": worst_halvings(figures)}
