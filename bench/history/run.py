"""Loads one data set into one server and measures its queries."""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import mean, median
from typing import Any

import numpy as np
import pyarrow.compute as pc

from bench.harness.resources import cpu_ms
from bench.history.analytics import QUERIES, analytics_sql
from bench.history.analytics_data import Analytics
from bench.history.clients import Client
from bench.history.encoding import tags_and_fields
from bench.history.meters import Meters
from bench.history.reference import Reference, difference

Figures = dict[str, Any]
IDLE_CORES, IDLE_WINDOW_S, SETTLE_S_MAX = 0.1, 0.5, 300
HISTORY_RUNS, HISTORY_CPU_MS_MAX = 6, 15_000  # for each query
ROUNDS, ROUNDS_S_MAX = 3, 10  # for each type of analytic query
ROUND_QUERIES = {"narrow": 20, "latest": 10, "wide": 2, "rows": 2}
FIRST_WARM_UP_QUERY = 1_001
ACCOUNTING_DELAY_S = 0.01  # until the kernel has counted the time of threads that were still running


class WrongResult(Exception):
    """A result differs from DuckDB's."""


def load(data: Meters | Analytics, targets: Sequence[Client | Reference]) -> int:
    """Write each chunk to all targets while the next one is generated. Return the number of points."""
    points, writes = 0, []
    with ThreadPoolExecutor(len(targets)) as pool:
        for chunk in data.chunks():
            for rows in chunk.values():
                points += sum(len(rows) - rows[name].null_count for name in tags_and_fields(rows)[1])
            for write in writes:
                write.result()
            writes = [pool.submit(target.write, chunk) for target in targets]
        for write in writes:
            write.result()
        list(pool.map(lambda target: target.finish_load(list(data.deletes())), targets))
    return points


def settle(pids: Sequence[int], windows: int) -> float:
    """Wait until the processes have been idle for that many windows. Return their idle CPU use in ms per second."""
    rates: list[float] = []
    while len(rates) < windows or max(rates[-windows:]) > 1_000 * IDLE_CORES + min(*rates, 100 * len(pids)):
        if len(rates) * IDLE_WINDOW_S > SETTLE_S_MAX:
            raise TimeoutError(f"the server is still busy after {SETTLE_S_MAX} s")
        before = cpu_ms(*pids)
        time.sleep(IDLE_WINDOW_S)
        rates.append((cpu_ms(*pids) - before) / IDLE_WINDOW_S)
    return min(rates)


class QueryRunner:
    """Measures queries and checks every result. A `brief` run has two queries of each type and no warm-up."""

    def __init__(self, client: Client, pids: list[int], reference: Reference, idle_rate: float, brief: bool) -> None:
        self._client, self._pids, self._reference = client, pids, reference
        self._idle_rate, self._brief = idle_rate, brief

    def _check(self, content: bytes, sql: str, reference_sql: str, *, ordered: bool) -> float:
        """Compare a result with DuckDB's, and return DuckDB's CPU time."""
        expected, cost = self._reference.query(reference_sql)
        if problem := difference(self._client.columns(content), expected, ordered=ordered):
            raise WrongResult(f"{problem}: {sql}")
        return cost

    def _check_ranking(self, content: bytes, sql: str, reference_sql: str) -> float:
        """Compare top (name, value) rows with DuckDB's, allowing for ties, and return DuckDB's CPU time."""
        columns, (expected, cost) = self._client.columns(content), self._reference.query(reference_sql)
        problem = difference(columns[1:], expected.select([1]), ordered=True)
        if not problem and difference(columns, expected, ordered=True):
            ranking, _ = self._reference.query(reference_sql.rpartition(" LIMIT ")[0])
            problem = difference(columns, ranking.filter(pc.field(0).isin(list(columns[0]))), ordered=False)
        if problem:
            raise WrongResult(f"{problem}: {sql}")
        return cost

    def history(self, data: Meters, name: str) -> Figures:
        """Measure a history query. Return the CPU cost of its first run and the median of the others."""
        client, costs, reference_costs = self._client, [], []
        for run in range(2 if self._brief else HISTORY_RUNS):
            sql = data.sql(name, client.dialect, run)
            client.close()  # each query pays for its connection and login
            before = np.array([cpu_ms(pid) for pid in self._pids])
            content = client.query(sql)
            costs.append([cpu_ms(pid) for pid in self._pids] - before)
            reference_sql = data.sql(name, client.reference_dialect, run)
            check = self._check_ranking if name == "top10" else partial(self._check, ordered=False)
            reference_costs.append(check(content, sql, reference_sql))
            if run and np.sum(costs) > HISTORY_CPU_MS_MAX:
                break
        return {
            "ms": median(map(sum, costs[1:])),
            "duckdb_ms": median(reference_costs),
            "first_ms": sum(costs[0]),
            "busiest_ms": median(map(max, costs[1:])),
        }

    def analytics(self, data: Analytics, name: str) -> Figures:
        """Measure an analytic query type. Return the median of the rounds' mean CPU costs, less idle CPU time."""
        client, query, costs, reference_costs = self._client, QUERIES[name], [], []
        rounds, size = (1, 2) if self._brief else (ROUNDS, ROUND_QUERIES[query.group])
        if not self._brief:
            self._warm_up(data, name)
        elapsed_s = 0.0
        for first in range(0, rounds * size, size):
            statements, references = (
                [analytics_sql(data, name, dialect, number) for number in range(first, first + size)]
                for dialect in (client.dialect, client.reference_dialect)
            )
            began, before = time.monotonic(), cpu_ms(*self._pids)
            contents = list(map(client.query, statements))
            time.sleep(ACCOUNTING_DELAY_S)
            used, duration_s = cpu_ms(*self._pids) - before, time.monotonic() - began
            costs.append(max(used - self._idle_rate * duration_s, 0.1) / size)
            checks = zip(contents, statements, references, strict=True)
            reference_costs.append(mean(self._check(*check, ordered=query.ordered) for check in checks))
            if (elapsed_s := elapsed_s + duration_s) > ROUNDS_S_MAX:
                break
        return {"ms": median(costs), "duckdb_ms": median(reference_costs)}

    def _warm_up(self, data: Analytics, name: str) -> None:
        number, deadline = FIRST_WARM_UP_QUERY, time.monotonic() + ROUNDS_S_MAX
        goal = cpu_ms(*self._pids) + self._client.warm_up_ms
        while cpu_ms(*self._pids) < goal and time.monotonic() < deadline:
            self._client.query(analytics_sql(data, name, self._client.dialect, number))
            number += 1
