"""What the parts of one table share: its directories, the peer, and the measurement of queries."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import cached_property
from pathlib import Path
from statistics import mean

import msgspec

from bench.harness.launcher import FAILURES, Server
from bench.harness.measuring import ACCOUNTING_DELAY_S, Figures, WrongResult, settle
from bench.harness.nodes import peak_mb
from bench.harness.report import print_heading, print_row
from bench.harness.resources import cpu_ms, io_bytes, profiling
from bench.harness.tablet_clients import TabletClient, TreeModelClient
from bench.large.clickhouse import ClickHouse
from bench.large.data import Table
from bench.large.queries import Query
from bench.large.results import difference_from_peer, tree_columns

RUNS = (1, 2)
RECORD_FILE = "loaded.json"
HEADINGS = {"ms": "CPU, ms", "clickhouse_ms": "ClickHouse", "wall_ms": "elapsed, ms", "read_mb": "read, MB"}


class LoadRecord(msgspec.Struct):
    """The table that a cluster directory has, and the totals of the loads that wrote it."""

    table: Table
    points: int = 0
    cpu_ms: float = 0

    @classmethod
    def read(cls, directory: Path) -> LoadRecord | None:
        file = directory / RECORD_FILE
        return msgspec.json.decode(file.read_bytes(), type=cls) if file.exists() else None

    def write(self, directory: Path) -> None:
        (directory / RECORD_FILE).write_bytes(msgspec.json.encode(self))


def _counters(server: Server) -> dict[str, float]:
    return {
        "ms": cpu_ms(*server.pids),
        "read_mb": io_bytes("rchar", *server.pids) / 1e6,
        "disk_mb": io_bytes("read_bytes", *server.pids) / 1e6,
    }


class Run:
    """The benchmark of one table. Failed queries are added to `problems`."""

    def __init__(self, table: Table, options: argparse.Namespace, problems: list[str]) -> None:
        self.table = table
        self.options = options
        self.problems = problems
        self._exit_stack = ExitStack()

    def close(self) -> None:
        self._exit_stack.close()

    def with_table(self, table: Table, peer: ClickHouse | None) -> Run:
        """Return a run with the same options for another table, whose rows `peer` has."""
        run = Run(table, self.options, self.problems)
        run.peer = peer
        return run

    @cached_property
    def peer(self) -> ClickHouse | None:
        if self.options.no_clickhouse:
            return None
        table = self.table
        name = f"clickhouse-{table.name}-{table.devices}-{table.interval_ms}ms-{table.days}d"
        directory = self.options.clickhouse or self.options.data / name
        return self._exit_stack.enter_context(closing(ClickHouse(directory, table)))

    def directory(self, dialect: str) -> Path:
        if dialect == "tree":
            return self.options.data / f"{self.table.name}-tree"
        return self.options.cluster or self.options.data / self.table.name

    def loaded_directory(self, dialect: str = "table") -> Path:
        """Return the cluster directory. Raises ValueError if it is missing, or is known to have another table."""
        directory = self.directory(dialect)
        if not directory.is_dir():
            raise ValueError(f"{directory} does not exist: load it first")
        if (record := LoadRecord.read(directory)) and record.table != self.table:
            raise ValueError(f"{directory} has another size: {record.table}")
        return directory

    def fail(self, subject: str, error: Exception) -> None:
        self.problems.append(f"{self.table.name} {subject}: {error}")
        print(f"  FAILED {self.problems[-1]}", flush=True)

    def warm_up(self, server: Server) -> None:
        """Run `first_rows`, which in the standard order of queries bears the one-time costs of a new process."""
        with closing(TabletClient(server, self.table.database)) as client:
            client.columns(client.query(Query("first_rows").sql(self.table, "table", 0, self.options.seed)))

    def measure(
        self,
        part: str,
        server: Server,
        queries: list[Query],
        *,
        dialect: str = "table",
        before_each: Callable[[], object] = lambda: None,
    ) -> Figures:
        """Measure and check those of the queries that the options select, and print the means of their runs."""
        settle(server.pids, 2)
        print_heading(f"{self.table.name}: {part}", *HEADINGS.values())
        cpu_before_s = cpu_ms(*server.pids) / 1_000
        costs = {}
        with closing((TreeModelClient if dialect == "tree" else TabletClient)(server, self.table.database)) as client:
            for query in queries:
                if query.name not in self.options.queries:
                    continue
                try:
                    with profiling(self.options.profile, server.pids[0], f"{self.table.name}-{part}-{query.name}"):
                        runs = [self._measure_once(server, client, query, run, before_each) for run in RUNS]
                except (*FAILURES, WrongResult) as error:
                    self.fail(f"{part} {query}", error)
                    client.close()  # after a timeout, the response is still outstanding
                    continue
                means = {key: round(mean(run[key] for run in runs), 2) for key in runs[0]}
                costs[str(query)] = means | {"first_ms": round(runs[0]["ms"], 2)}
                print_row(str(query), *map(means.get, HEADINGS), note=f"first run {runs[0]['ms']:,.0f}")
        print_row("peak memory, MB", peak_mb(server))
        return {"queries": costs, "peak_mb": peak_mb(server), "cpu_before_s": cpu_before_s}

    def _measure_once(
        self, server: Server, client: TabletClient, query: Query, run: int, prepare: Callable[[], object]
    ) -> dict[str, float]:
        seed = self.options.seed
        sql = query.sql(self.table, client.dialect, run, seed)
        prepare()
        time.sleep(ACCOUNTING_DELAY_S)
        before = _counters(server)
        began = time.monotonic()
        content = client.query(sql)
        costs = {"wall_ms": 1_000 * (time.monotonic() - began)}
        time.sleep(ACCOUNTING_DELAY_S)
        costs |= {key: count - before[key] for key, count in _counters(server).items()}
        columns = tree_columns(query.name, run, content) if client.dialect == "tree" else client.columns(content)
        if self.peer:
            # Local days cost ClickHouse more, but their target refers to days in UTC.
            _, costs["clickhouse_ms"] = self.peer.query(Query(query.name).sql(self.table, "clickhouse", run, seed))
            peer_sql = query.sql(self.table, "clickhouse", run, seed)
            if problem := difference_from_peer(query.name, columns, self.peer, peer_sql):
                raise WrongResult(f"{problem}: {sql}")
        elif query.name == "count" and (rows := columns[2][0] - run) != self.table.stored_rows:
            raise WrongResult(f"{rows:,} rows, expected {self.table.stored_rows:,}")
        return costs
