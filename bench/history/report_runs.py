"""Measures the reports in both dialects, and checks their results and that they do not spill."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from bench.harness.launcher import Server
from bench.harness.resources import cpu_ms
from bench.history.clients import PostgresClient, TabletClient
from bench.history.meters import Meters
from bench.history.reference import Reference, difference
from bench.history.reports import REPORTS, computed_results, small_tables
from bench.history.run import Figures, WrongResult, settle
from iotdb_cluster.coordinator.table_queries.engine_pool import SPILL_PREFIX

REPORT_RUNS = 5
REPORT_CPU_MS_MAX = 2_000  # a report is not repeated once its runs have cost this much
SPILL_POLL_S = 0.02


class ReportRunner:
    """Runs reports on a loaded server. Without a `reference`, numpy supplies the expected results."""

    def __init__(self, server: Server, data: Meters, reference: Reference | None, brief: bool) -> None:
        self._server = server
        self._data = data
        self._reference = reference
        self._runs = 1 if brief else REPORT_RUNS
        self._computed = {} if reference else computed_results(data)
        tables = small_tables(data)
        if reference:
            reference.replace_tables(tables)
        with closing(TabletClient(server, data.database)) as client:
            client.write(tables)
            client.execute("FLUSH")
        settle(server.pids, 1)

    @contextmanager
    def _client(self, dialect: str) -> Iterator[PostgresClient | TabletClient]:
        """Connect and log in, and have each node load its query engine."""
        kind = PostgresClient if dialect == "postgres" else TabletClient
        with closing(kind(self._server, self._data.database)) as client:
            client.query("SELECT count(*) FROM meters WHERE meter = 'm0' AND kw * amps > 0")
            yield client

    def measure(self, name: str, dialect: str) -> Figures:
        """Return the median CPU cost of a report. Raises WrongResult."""
        report = REPORTS[name]
        figures: Figures = {"spills": 0, "wall_s": 0}
        if self._reference:
            expected, figures["duckdb_ms"] = self._reference.query(report.sql("duckdb"))
        else:
            expected = self._computed[name]
        costs: list[np.ndarray] = []
        with self._client(dialect) as client:
            while len(costs) < self._runs and np.sum(costs) < REPORT_CPU_MS_MAX:
                before = np.array([cpu_ms(pid) for pid in self._server.pids])
                began = time.monotonic()
                content, has_spilled = self._watched_query(client, report.sql(dialect))
                costs.append([cpu_ms(pid) for pid in self._server.pids] - before)
                figures["wall_s"] = max(figures["wall_s"], time.monotonic() - began)
                figures["spills"] += has_spilled
                if problem := difference(client.columns(content), expected, ordered=False):
                    raise WrongResult(f"{problem}: {report.sql(dialect)}")
        totals = list(map(sum, costs))
        return figures | {"ms": median(totals), "first_ms": totals[0], "busiest_ms": median(map(max, costs))}

    def _watched_query(self, client: PostgresClient | TabletClient, sql: str) -> tuple[Any, bool]:
        """Return a query's response, and whether any node wrote to a spill file meanwhile."""
        earlier = self._spill_files()  # an idle engine can still have those of another query
        has_spilled = False
        with ThreadPoolExecutor(1) as pool:
            response = pool.submit(client.query, sql)
            while wait([response], SPILL_POLL_S).not_done:
                has_spilled |= bool(self._spill_files() - earlier)
        return response.result(), has_spilled

    def _spill_files(self) -> set[tuple[Path, int]]:
        """Return the spill files of all nodes, each with the time of its last change."""
        files: set[tuple[Path, int]] = set()
        for member in self._server.processes.members:
            directory = member.directory / "data" / "system"
            assert directory.is_dir()
            with suppress(FileNotFoundError):  # a query has just ended
                files.update((path, path.stat().st_mtime_ns) for path in directory.glob(f"{SPILL_PREFIX}*/*"))
        return files
