"""The part that measures queries for the ends of a table, without and with a device that was retired long ago."""

from __future__ import annotations

from argparse import Namespace
from statistics import median

from bench.harness.measuring import Figures
from bench.years.builder import Builder
from bench.years.history import DATABASE, line, table_name
from bench.years.installation import Installation, expect

TABLE = f"{DATABASE}.{table_name(0)}"
RETIRED_METER = "retired"
RETIRED_KW = -1
REPEATS_PER_ROUND = 3
YOUNG_PARTITIONS = 4


def _timed(installation: Installation, sql: str) -> tuple[float, list[list[object]]]:
    """Return the CPU time and the rows of a query."""
    rows: list[list[object]] = []
    return installation.cost(lambda: rows.extend(installation.query(sql))).cpu_ms, rows


def _latest_values(installation: Installation, run: int) -> float:
    cost_ms, rows = _timed(installation, f"SELECT meter, last(kw) FROM {TABLE} WHERE meter <> 'x{run}' GROUP BY 1")
    expect("the latest values", sorted(map(tuple, rows)), sorted(installation.latest_values.items()))
    return cost_ms


def _limit(installation: Installation, run: int) -> float:
    count = 1 + run % installation.history.partition_count
    cost_ms, rows = _timed(installation, f"SELECT time, kw FROM {TABLE} WHERE meter <> 'x{run}' LIMIT {count}")
    expect(f"the rows of LIMIT {count}", len(rows), count)
    return cost_ms


def _time_range(installation: Installation, run: int) -> float:
    cost_ms, rows = _timed(installation, f"SELECT min(time), max(time) FROM {TABLE} WHERE meter <> 'x{run}'")
    history = installation.history
    expect("the time range", rows, [[history.start_ms(history.partitions[0]), installation.written_ms]])
    return cost_ms


QUERIES = {"latest": _latest_values, "limit": _limit, "time_range": _time_range}


def _measure(installation: Installation, options: Namespace) -> Figures:
    """Measure each query on a node that has just started. A write and a new literal keep a run from being cached."""
    history = installation.history
    # The first query of a process loads the engine, at any age.
    newest_ms = history.start_ms(history.partitions[-1])
    installation.query(f"SELECT meter, avg(kw) FROM {TABLE} WHERE time >= {newest_ms} GROUP BY 1")
    figures = {}
    for name, query in QUERIES.items():
        costs_ms = []
        for run in range(1 + REPEATS_PER_ROUND * options.rounds):
            installation.write_row()
            costs_ms.append(query(installation, run))
        figures[f"{name}_first_cpu_ms"] = costs_ms[0]
        figures[f"{name}_cpu_ms"] = median(costs_ms[1:])
    return figures


def latest(builder: Builder, options: Namespace) -> Figures:
    """Measure a young table, an old one in shared files, and an old one with a file for each partition."""
    with builder.running(builder.with_partitions(YOUNG_PARTITIONS)) as installation:
        figures = {"young": _measure(installation, options)}
    for name, history in (
        ("shared", builder.with_partitions(options.partitions)),
        ("files", builder.with_files(options.files)),
    ):
        with builder.running(history) as installation:
            figures[name] = _measure(installation, options)
        with builder.running(history) as installation:
            oldest_ms = history.start_ms(installation.history.partitions[0])
            installation.write(line(0, RETIRED_METER, f"kw={RETIRED_KW}", oldest_ms))
            installation.latest_values[RETIRED_METER] = RETIRED_KW
            installation.late_values.append(RETIRED_KW)
            installation.flush()
            installation.restart()
            figures[f"{name}_retired"] = _measure(installation, options)
    return figures
