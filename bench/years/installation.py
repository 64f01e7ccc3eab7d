"""The requests, checks and measurements that all parts use on a running installation."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import msgspec
from msgspec import Struct

from bench.harness.http import AUTHORIZATION, HttpClient, metrics
from bench.harness.launcher import FAILURES
from bench.harness.measuring import ACCOUNTING_DELAY_S, IDLE_WINDOW_S, WrongResult, settle
from bench.harness.processes import Processes
from bench.harness.resources import MIB_PER_MB, cpu_ms, memory_mb
from bench.harness.thrift import RequestFailed
from bench.years.history import DATABASE, History, line, meter_name, table_name
from iotdb_cluster.cli.client.admin_client import AdminUnreachable, NodetoolClient
from iotdb_cluster.common import nodetool

TIMEOUT_S = 1_800  # of any request or wait
RETRY_S = 1.0
JOB_POLL_S = 0.05
JOB_POLL_S_MAX = 1.0
ROW_LIMIT = 10_000_000


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def retry(request: Callable[[], object], timeout_s: float = TIMEOUT_S) -> int:
    """Repeat a request until it succeeds, and return how often it failed. After the timeout, raise its error."""
    end = time.monotonic() + timeout_s
    failures = 0
    while True:
        try:
            request()
        except FAILURES:
            if time.monotonic() > end:
                raise
            failures += 1
            time.sleep(RETRY_S)
        else:
            return failures


def expect(subject: str, actual: object, expected: object) -> None:
    """Raise WrongResult unless a result is as expected."""
    if actual != expected:
        raise WrongResult(f"{subject}: expected {str(expected)[:200]}, but got {str(actual)[:200]}")


class NodeExited(Exception):
    """A node is not running, so that repeating a request is useless."""


class Cost(NamedTuple):
    """The CPU time of all nodes for some work, and its duration."""

    cpu_ms: float
    elapsed_ms: float


class _RestClient(HttpClient):
    headers: ClassVar[dict[str, str]] = {"Authorization": AUTHORIZATION, "Content-Type": "application/json"}


class Installation:
    """A running cluster with a history. Requests go to node 1, and any thread may send them.

    Three attributes describe what the first table must contain: `latest_values` has the newest value of each meter,
    `late_values` those that were added to finished partitions, and `written_ms` is the time of the last `write_row`.
    """

    def __init__(self, processes: Processes, history: History, quiet_s: float) -> None:
        self.processes = processes
        self.history = history
        self.latest_values = history.latest_values(0)
        self.late_values: list[int] = []
        self.written_ms = 0
        self._quiet_s = quiet_s

    # --- requests -----------------------------------------------------------------------------------------------------

    def http(self, path: str, body: bytes | None = None, node: int = 1, **parameters: str) -> bytes:
        if self.processes.pid(node) is None:
            raise NodeExited(f"node {node} has exited; the end of its log is above")
        with closing(_RestClient(self.processes.member(node).web_port, TIMEOUT_S)) as client:
            return client.request(path, body, **parameters)

    def _rest(self, route: str, sql: str) -> dict[str, Any]:
        body = msgspec.json.encode({"sql": sql, "row_limit": ROW_LIMIT})
        response = msgspec.json.decode(self.http(f"/rest/table/v1/{route}", body))
        if response.get("code", 200) != 200:
            raise RequestFailed(f"{sql}: {response}")
        return response

    def execute(self, sql: str) -> None:
        self._rest("nonQuery", sql)

    def query(self, sql: str) -> list[list[Any]]:
        return self._rest("query", sql)["values"]

    def flush(self) -> None:
        """Flush all nodes. A slow FLUSH times out and continues, so it is repeated."""
        retry(lambda: self.execute("FLUSH"))

    def write(self, lines: str) -> None:
        self.http("/write", lines.encode(), db=DATABASE, precision="ms")

    def write_row(self) -> None:
        """Write a current row for the first meter of the first table."""
        self.written_ms = max(now_ms(), self.written_ms + 1)
        kw = self.written_ms % 1_000
        retry(lambda: self.write(line(0, meter_name(0), f"kw={kw}", self.written_ms)))
        self.latest_values[meter_name(0)] = kw

    def nodetool[ResponseT: Struct](self, request: nodetool.Request[ResponseT]) -> ResponseT:
        try:
            response = NodetoolClient("127.0.0.1", self.processes.member(1).nodetool_port).send(request, TIMEOUT_S)
        except AdminUnreachable as error:
            raise RequestFailed(str(error)) from None
        if isinstance(response, nodetool.Failure | nodetool.Forming):
            raise RequestFailed(f"{request.command()}: {response}")
        return response

    def back_up(self, repository: str = "backups") -> int:
        """Add a snapshot to a repository beside the installation's directory, and return the bytes that it added."""
        job = self.nodetool(nodetool.Backup(repository=str(self.processes.directory.parent / repository)))
        while not job.ended:
            time.sleep(min(max(JOB_POLL_S, job.seconds / 50), JOB_POLL_S_MAX))  # a poll costs CPU time too
            job = self.nodetool(nodetool.GetJob(job.job))
        if job.failure:
            raise RequestFailed(f"the backup failed: {job.failure}")
        return msgspec.convert(job.result, nodetool.BackupResult).added_bytes or 0

    def restart(self) -> None:
        """Stop and start all nodes, and wait until they are idle."""
        self.processes.stop()
        self.processes.loopback.start()
        self.settle()

    # --- measurements -------------------------------------------------------------------------------------------------

    def settle(self) -> None:
        """Wait until the nodes are idle."""
        pids = self.processes.pids
        retry(lambda: settle(pids, max(1, round(self._quiet_s / IDLE_WINDOW_S))))  # an attempt has a shorter timeout

    def cost(self, work: Callable[[], object]) -> Cost:
        pids = self.processes.pids
        began = time.monotonic()
        before_ms = cpu_ms(*pids)
        work()
        elapsed_ms = 1_000 * (time.monotonic() - began)
        time.sleep(ACCOUNTING_DELAY_S)
        return Cost(cpu_ms(*pids) - before_ms, elapsed_ms)

    def memory_mib(self, *, peak: bool = False) -> float:
        """Return the resident memory of the largest node, or its maximum so far."""
        return max(memory_mb(pid, peak=peak) for pid in self.processes.pids) * MIB_PER_MB

    def shards_per_node(self) -> float:
        members = self.processes.members
        return sum(metrics(member)["iotdb_open_shards"] for member in members) / len(members)

    def replicas(self) -> list[nodetool.ReplicaStatus]:
        """Return the replicas of the nodes that respond."""
        return [replica for replica in self.nodetool(nodetool.GetGroups()).groups if replica.group >= 0]

    def terms(self) -> dict[int, int]:
        """Return the Raft term of each group."""
        return {replica.group: replica.term for replica in sorted(self.replicas(), key=lambda replica: replica.term)}

    def elections_since(self, terms: dict[int, int]) -> int:
        """Return the number of elections in the groups that had these terms."""
        return sum(term - terms[group] for group, term in self.terms().items() if group in terms)

    def chunk_files(self) -> set[Path]:
        """Return the files with the points of node 1."""
        return set((self.processes.member(1).directory / "data" / "data").rglob("*.chunk"))

    # --- checks -------------------------------------------------------------------------------------------------------

    def check_history(self, table: int = 0) -> None:
        """Check the number and the sum of a table's rows in the finished partitions."""
        end_ms = self.history.start_ms(self.history.end_partition)
        rows = self.query(f"SELECT count(*), sum(kw) FROM {DATABASE}.{table_name(table)} WHERE time < {end_ms}")
        values = self.history.values(table) + ([] if table else self.late_values)
        expect(f"the rows of {table_name(table)} and their sum", rows, [[len(values), sum(values)]])

    def check(self) -> None:
        """Check the history and the latest values of the first table."""
        self.check_history()
        rows = self.query(f"SELECT meter, last(kw) FROM {DATABASE}.{table_name(0)} GROUP BY 1")
        expect("the latest values", sorted(map(tuple, rows)), sorted(self.latest_values.items()))
