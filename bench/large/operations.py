"""Measures routine operations on a copy of a loaded table, and checks its contents after each."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from statistics import median
from typing import Any

from bench.harness.launcher import Server
from bench.harness.measuring import Figures
from bench.harness.nodes import (
    POLL_S,
    SETTLE_S_MAX,
    chunk_sizes,
    compaction_delay_s,
    copied,
    nodetool,
    replicate,
    started,
)
from bench.harness.processes import Processes
from bench.harness.report import print_heading, print_row
from bench.harness.resources import MIB, cpu_ms, io_bytes, profiling
from bench.harness.tablet_clients import TabletClient
from bench.harness.thrift import RequestFailed, execute_as_0_12
from bench.large.contents import ExpectedContents
from bench.large.data import REQUEST_ROWS, TABLES
from bench.large.run import Run
from bench.large.writers import TableWriter
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE

NODES = 3
QUIET_S = 10
BUSY_CORES = 0.05  # for each node
IDLE_S = 60
LOG_WAIT_S_MAX = 40  # leaders keep entries for a node until they consider it down
LOAD_SETTLES_S = 130  # until loaded rows are consolidated, which would otherwise be charged to a later step
SHORT_LOG_BYTES = 128 * MIB
HEADINGS = {"cpu_s": "CPU, s", "backups": "backups", "written": "written / table", "wall_s": "elapsed, s"}


class Operations:
    """The steps, which share one cluster. Each adds its costs to `costs`."""

    def __init__(self, run: Run, cluster: Processes) -> None:
        self._options = run.options
        self._cluster = cluster
        self._repository = cluster.directory.resolve().parent / "repository"
        self._table_bytes = sum(chunk_sizes(self._server()).values())
        self._expected = ExpectedContents(run.table)
        self.costs: dict[str, dict[str, float]] = {}

    def backup(self) -> None:
        self._finish_background_work()
        with self._measured("backup"):
            nodetool(self._cluster, "backup", "--repository", str(self._repository))

    def restore(self) -> None:
        self._execute("DROP TABLE t")
        self._erase()
        self._finish_background_work()
        with self._measured("restore"):
            database = self._expected.table.database
            nodetool(
                self._cluster, "restore", "--repository", str(self._repository), "--database", database, "--table", "t"
            )

    def grow(self) -> None:
        with self._measured("grow"):
            replicate(self._cluster, NODES)

    def outage(self) -> None:
        """Let a node miss a 28th of the table's standard history, with a log that is too short for these rows."""
        cluster = self._cluster
        numbers = self._expected.add_days(TABLES[self._expected.table.name].days // 28)
        entries_max = 1 + len(numbers) // REQUEST_ROWS // 2
        cluster.stop()
        for member in cluster.members:
            with (member.directory / "conf" / CLUSTER_FILE).open("a") as file:
                file.write(f"\nlog_bytes_max={SHORT_LOG_BYTES}\nmax_persist_raft_log_number_on_disk={entries_max}\n")
        cluster.loopback.start()
        applied = {row["group"]: row["applied"] for row in self._replicas() if self._is_on_last_node(row)}
        cluster.loopback.stop([cluster.member(NODES)], quietly=True)
        with closing(TableWriter(self._server(), self._expected.table)) as writer:
            writer.write(numbers)

        def passed_groups() -> int:
            leaders = (row for row in self._replicas() if row["role"] == "leader")
            return sum(row["first"] > applied[row["group"]] + 1 for row in leaders)

        _wait_until(passed_groups, LOG_WAIT_S_MAX)
        self._finish_background_work(0 if self._options.quiet_s else LOAD_SETTLES_S)
        snapshots = passed_groups()
        with self._measured("outage", note=f"the logs of {snapshots} groups had passed the node"):
            cluster.loopback.start()
            if not _wait_until(self._has_caught_up, SETTLE_S_MAX):
                raise TimeoutError(f"node {NODES} has not caught up after {SETTLE_S_MAX} s")
        self.costs["outage"]["snapshots"] = snapshots

    def restart(self) -> None:
        self._cluster.stop()
        with self._measured("restart"):
            self._cluster.loopback.start()

    def idle(self) -> None:
        self._finish_background_work()
        with self._measured("idle"):
            time.sleep(self._options.quiet_s or IDLE_S)

    def update_cell(self) -> None:
        self._cluster.stop()
        self._cluster.loopback.start()
        self._finish_background_work()  # `restart` includes that
        with self._measured("update_cell", awaits_compaction=True):
            self._execute(self._expected.update_cell(), "FLUSH")  # which would otherwise follow after an hour

    def delete_device(self) -> None:
        with self._measured("delete_device", awaits_compaction=True):
            self._execute(self._expected.delete_device())
            if self._options.quiet_s:
                self._erase()

    def backup_again(self) -> None:
        with self._measured("backup_again"):
            nodetool(self._cluster, "backup", "--repository", str(self._repository))
        nodetool(self._cluster, "verify", "--repository", str(self._repository))

    @contextmanager
    def _measured(self, step: str, *, awaits_compaction: bool = False, note: str = "") -> Iterator[None]:
        """Record the cost of a block and its background work, and check the table. No node may stop in the block."""
        pids = self._server().pids
        before_ms = cpu_ms(*pids)
        before_bytes = io_bytes("write_bytes", *pids)
        began = time.monotonic()
        with ExitStack() as stack:
            for number, pid in enumerate(pids, 1):
                phase = f"{self._expected.table.name}-{step}-node{number}"
                stack.enter_context(profiling(self._options.profile, pid, phase))
            yield
            wall_s = time.monotonic() - began
            server = self._server()
            used_ms = cpu_ms(*server.pids) - before_ms
            is_delayed = awaits_compaction and not self._options.quiet_s
            background_ms = self._finish_background_work(compaction_delay_s(chunk_sizes(server)) if is_delayed else 0)
        costs = self.costs[step] = {
            "cpu_s": (used_ms + background_ms) / 1_000,
            "background_cpu_s": background_ms / 1_000,
            "written": (io_bytes("write_bytes", *server.pids) - before_bytes) / self._table_bytes,
            "wall_s": wall_s,
            "nodes": len(server.pids),
        }
        costs["backups"] = costs["cpu_s"] / self.costs["backup"]["cpu_s"]
        print_row(step, *map(costs.get, HEADINGS), note=note)
        self._expected.check(server, step)

    def _finish_background_work(self, wait_s_min: float = 0) -> float:
        """Wait until the nodes are idle, and return the CPU time in ms that they used beyond that of idle nodes.

        Only the first poll and the busy ones count, because the noise of a long wait would exceed a small step's cost.
        """
        server = self._server()
        began = quiet_since = time.monotonic()
        sizes = chunk_sizes(server)
        used_ms = cpu_ms(*server.pids)
        busy_ms: list[float] = []
        quiet_ms: list[float] = []
        while (now := time.monotonic()) < max(began + wait_s_min, quiet_since + (self._options.quiet_s or QUIET_S)):
            if now > began + SETTLE_S_MAX:
                raise TimeoutError(f"the nodes are still busy after {SETTLE_S_MAX} s")
            earlier_sizes = sizes
            time.sleep(POLL_S)
            sizes = chunk_sizes(server)
            poll_ms = cpu_ms(*server.pids) - used_ms
            used_ms += poll_ms
            if not busy_ms or sizes != earlier_sizes or poll_ms > 1_000 * POLL_S * BUSY_CORES * len(server.pids):
                busy_ms.append(poll_ms)
                quiet_since = time.monotonic()
            else:
                quiet_ms.append(poll_ms)
        return max(0, sum(busy_ms) - len(busy_ms) * median(quiet_ms))

    def _server(self) -> Server:
        """Describe the nodes that are running now."""
        cluster = self._cluster
        pids = [pid for member in cluster.members if (pid := cluster.pid(member.number))]
        return Server(cluster.ports, pids, [member.directory / "data" / "data" for member in cluster.members], cluster)

    def _execute(self, *statements: str) -> None:
        with closing(TabletClient(self._server(), self._expected.table.database)) as client:
            client.execute(*statements)

    def _erase(self) -> None:
        """End all undos, and apply the deletes to the files."""
        with suppress(RequestFailed):  # a release before 0.9.0 has no undo
            self._execute("PURGE UNDO")
        execute_as_0_12(self._cluster.ports[0], "FULL MERGE")

    def _replicas(self) -> list[dict[str, Any]]:
        """Return nodetool's row for each replica of a data group."""
        return [row for row in json.loads(nodetool(self._cluster, "--json", "groups"))["groups"] if row["group"] > 0]

    def _is_on_last_node(self, replica: dict[str, Any]) -> bool:
        return bool(replica["node"].endswith(f":{self._cluster.ports[-1]}"))

    def _has_caught_up(self) -> bool:
        rows = self._replicas()
        applied = {row["group"]: row["applied"] for row in rows if self._is_on_last_node(row)}
        return all(applied.get(row["group"], -1) >= row["commit"] for row in rows)


def _wait_until(condition: Callable[[], object], timeout_s: float) -> bool:
    """Poll a condition, and return whether it became true in time."""
    end = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > end:
            return False
        time.sleep(POLL_S)
    return True


STEPS = ("backup", "restore", "grow", "outage", "restart", "idle", "update_cell", "delete_device", "backup_again")


def operations(run: Run) -> Figures:
    """Run the selected steps, after the backup that is their unit. `outage` also needs `grow`."""
    selected = {"backup", *run.options.steps}
    if "outage" in selected:
        selected.add("grow")
    with copied(run.loaded_directory(), run.options.data) as directory:
        with started(directory, run.options.checkout) as server:
            steps = Operations(run, server.processes)
            print_heading(f"{run.table.name}: operations", *HEADINGS.values())
            for step in STEPS:
                if step in selected:
                    getattr(steps, step)()
        if run.options.keep:
            shutil.copytree(directory, run.options.keep / run.table.name, copy_function=shutil.move)
    return {"steps": steps.costs}
